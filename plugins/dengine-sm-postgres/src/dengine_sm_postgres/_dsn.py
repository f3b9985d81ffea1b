"""Reads a connection string, by the rules that this log shares with a mirror's destination."""

from dengine_sm.plugin_support import postgres_dsn

SETTINGS = postgres_dsn.SETTINGS
options_of = postgres_dsn.options_of
search_path_of = postgres_dsn.search_path_of
servers_of = postgres_dsn.servers_of
