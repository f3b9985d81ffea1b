"""Runs code as a command or a query, on a connection to the machine of `support.site`."""

from __future__ import annotations


def do(connection, code):
    connection.execute(connection._machine.do, code)


def show(connection, code):
    return connection.query(connection._machine.show, code)
