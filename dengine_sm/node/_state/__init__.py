"""The state of a node's machine, and the data directory that holds it.

machine_manager.py  opens the machine, applies entries to it, replaces it and closes it
rebuild.py          begins a new state from the newest snapshot that installs
defragment.py       replaces the state by a new one from a snapshot, to give disk space back
data_directory.py   locks the data directory, and records which state is in use
formats.py          identifies the formats that a data directory holds
checks.py           refuses unknown formats, another machine's data, and a log with losses
session_table.py    keeps a repeated command from reaching a custom machine twice
failed_command.py   describes the command at which a custom machine has raised
"""
