"""Runs a script of this folder many times, and imports what it needs once: `fork_server.py MODULE`.

Each line of the input has a working directory and the arguments, and is answered with the exit
code, the output and the errors of a fork. The imports take longer than reading most stored cases.
"""

import gc
import importlib
import json
import multiprocessing
import os
import runpy
import signal
import sys
from tempfile import TemporaryFile

import click

from dengine_sm.cli import main

LIMIT_S = 240


def run(script, output, errors, directory, *arguments):
    signal.alarm(LIMIT_S)
    os.chdir(directory)
    os.dup2(output.fileno(), 1)
    os.dup2(errors.fileno(), 2)
    sys.argv = [script, *arguments]
    runpy.run_path(script, run_name="__main__")


def serve(module):
    script, context = importlib.import_module(module).__file__, click.Context(main)
    for name in ("verify", "restore", "status", "history", "timers"):
        main.get_command(context, name)  # imports it
    gc.freeze()
    for line in sys.stdin:
        with TemporaryFile("w+") as output, TemporaryFile("w+") as errors:
            arguments = script, output, errors, *json.loads(line)
            child = multiprocessing.get_context("fork").Process(target=run, args=arguments)
            child.start()
            child.join()
            output.seek(0)
            errors.seek(0)
            print(json.dumps([child.exitcode, output.read(), errors.read()]), flush=True)


if __name__ == "__main__":
    serve(sys.argv[1])
