"""Reads the status of a data directory, which has the range of its retained history."""

from __future__ import annotations

import json

from support.cli import cli


def status(directory):
    return json.loads(cli("status", "--json", "--target", directory).stdout)
