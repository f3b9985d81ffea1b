"""The version, which a bundle without package metadata needs too."""

VERSION = "0.7.0"
"""The same as in `pyproject.toml`."""
