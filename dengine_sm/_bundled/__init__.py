"""The internal names that the bundled plugins use, and their only way to reach such names.

These plugins require the core's exact version, so a name here may change in any release. Other
plugins use `plugin_support`. Each subject has a module, so that a plugin loads only what it needs:

commands.py      the flags and the configuration of a plugin's command
etcd.py          the gRPC client, and the messages of etcd's API; it loads protobuf
files.py         directories, and the free space of a disk
logs.py          name lookups, late records, the text of a secret file, and a log's threads
postgres_dsn.py  the connection strings of PostgreSQL
"""
