"""The package's version as a constant, since a bundled program may have no package metadata."""

VERSION = "0.17.0"
"""The version of the package, which has to equal the version in `pyproject.toml`."""
