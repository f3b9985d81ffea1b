"""Describes the entries of a custom state machine for `history`, with and without `--replay`."""

from __future__ import annotations

from typing import Any, TypeAlias

from dengine_sm._base.text.password_masking import masked_command
from dengine_sm.log._envelopes import Envelope
from dengine_sm.log._version_entries import change_in, unescape

Json: TypeAlias = dict[str, Any]

SHOWN_CHARACTERS = 200
NOT_RUN = {
    "repeated": "  (a retry; it did not run again)",
    "passed": "  (a later command of its session came first; it did not run here)",
    "expired": "  (its session had expired; it did not run here)",
}


def entry_facts(stored: bytes, session_entry: str) -> Json:
    """Describe a stored entry; `session_entry` is the session table's decision about it, if any."""
    facts = Json()
    if type(stored) is Envelope:
        session_id, sequence, data = stored.unwrap()
        facts["session"] = {"id": str(session_id), "sequence": sequence, "entry": session_entry}
    else:
        if change := change_in(stored):
            facts["version"] = {"old": change.old, "new": change.new}
        data = unescape(stored)

    text, encoding = masked_text(data)
    return facts | {"bytes": len(data), "calls": [], "command": text, "encoding": encoding}


def is_upkeep(stored: bytes) -> bool:
    """Tell whether a stored entry has neither a command nor a change of version."""
    return not (stored.unwrap()[2] if type(stored) is Envelope else stored)


def masked_text(data: bytes) -> tuple[str, str]:
    """Return a command or an answer as text without what looks like a secret, and its encoding."""
    try:
        return masked_command(data.decode()), "text"
    except UnicodeDecodeError:
        masked = masked_command(data.decode("latin-1"))
        return masked.encode("unicode_escape").decode(), "escaped"


def shortened(text: str) -> str:
    """Return as much of a text as a listing shows."""
    return text if len(text) <= SHOWN_CHARACTERS else f"{text[:SHOWN_CHARACTERS]}…"


def entry_lines(facts: Json) -> list[str]:
    """Return the lines for the result of `entry_facts`; none for other facts."""
    lines = []
    if version := facts.get("version"):
        lines.append(f"(the version changes from {version['old']!r} to {version['new']!r})")

    if text := facts.get("command"):
        lines.append(shortened(text) + NOT_RUN.get(facts.get("session", {}).get("entry"), ""))
    elif text == "" and not (version or "session" in facts):
        lines.append("(time passes)")
    return lines
