"""What the programs since 0.4.0 share. Importing it keeps the caches of URLs in `./cache`."""

import contextlib
import json
import logging
import os
import urllib.error
import urllib.request

from common import cli

os.environ["DENGINE_SM_CACHE_DIR"] = os.path.abspath("cache")


def lines(*arguments, code=0):
    return [*map(json.loads, cli(*map(str, arguments), "--json", code=code).splitlines())]


def has(found, keys="", /, **expected):
    """Require some keys, and some values; a later release may add others."""
    assert {*keys.split(), *expected} <= {*found}, found
    assert {key: found[key] for key in expected} == expected, found
    return found


def raises(kind, function, *arguments, **options):
    try:
        function(*arguments, **options)
    except kind as error:
        return error
    raise AssertionError(f"{function.__name__}{arguments}: no {kind.__name__}")


def http(url, body=None, **headers):
    """Return status and body."""
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    request = urllib.request.Request(url, body, headers)
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as answer:
            return answer.status, answer.read()
    except urllib.error.HTTPError as error:
        return error.code, error.read()


@contextlib.contextmanager
def logged(name, level):
    """Yield a growing list of the records that reach a logger with exactly this level."""
    records, handler = [], logging.Handler()
    handler.emit = lambda record: record.levelname == level and records.append(record)
    logging.getLogger(name).addHandler(handler)
    try:
        yield records
    finally:
        logging.getLogger(name).removeHandler(handler)
