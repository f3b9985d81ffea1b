"""Command lines as a user types them, in a directory and an environment of their own."""

from __future__ import annotations

import json
import os
import subprocess
from contextlib import contextmanager


class Shell:
    def __init__(self, directory, programs, **variables):
        self.directory = directory
        self.variables = {**os.environ, "PATH": f"{programs}:{os.environ['PATH']}", **variables}

    @contextmanager
    def start(self, line, stderr=None):
        with subprocess.Popen(
            ["sh", "-ec", line],
            cwd=self.directory,
            env=self.variables,
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
        ) as process:
            try:
                yield process
            finally:
                process.kill()

    def run(self, line, code=0):
        """Return all output of a line, which must end with the exit code."""
        with self.start(line, subprocess.STDOUT) as process:
            output, _ = process.communicate()
        assert process.returncode == code, output
        return output.strip()

    @contextmanager
    def node(self, options=""):
        """Run a node as the target of client commands; kill it at the end."""
        with self.start(f"exec dengine-sm run --json --listen 127.0.0.1:0 {options}") as process:
            self.variables["DENGINE_SM_TARGET"] = json.loads(process.stdout.readline())["listen"]
            yield process
