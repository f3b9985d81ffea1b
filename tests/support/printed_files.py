"""The files that a page of the manual prints."""

import re


def named_files(text: str) -> dict[str, str]:
    """Return the `python` blocks that begin with a file's name, such as `# main.py`."""
    return dict(re.findall(r"^```python\n# (\w+\.py)\n(.*?)^```", text, re.S | re.M))
