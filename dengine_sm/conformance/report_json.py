"""Removed: the kit writes its JSON report itself."""

from dengine_sm._compat.names import old_names

_ADVICE = "run 'dengine-sm conformance NAME --json FILE' and read the file with json.load"

old_names(__name__, removed={"report_to_json": _ADVICE, "read_report": _ADVICE})
