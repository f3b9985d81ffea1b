"""The version, which a bundle without package metadata needs too."""

VERSION = "0.8.0"
"""The same as in `pyproject.toml`."""
