"""Reads a connection string, by the rules that the log `postgres` shares with a mirror."""

from dengine_sm._base.text.postgres_dsn import (
    SETTINGS,
    host_of,
    options_of,
    search_path_of,
    servers_of,
    start_connecting,
)

__all__ = ["SETTINGS", "host_of", "options_of", "search_path_of", "servers_of", "start_connecting"]
