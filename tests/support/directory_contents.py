"""Reads all files of a directory, so that a test can compare or search them."""

from __future__ import annotations

from contextlib import suppress


def files_in(directory):
    while True:
        with suppress(FileNotFoundError):  # a running node has renamed or deleted a listed file
            return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}
