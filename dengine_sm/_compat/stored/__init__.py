"""Reads and migrates what release d706cf8 stored; `docs/reference/formats.md` has the formats."""
