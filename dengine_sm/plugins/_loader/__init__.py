"""The loader turns a name in the configuration into a state machine or a log that it has checked.

`load.py` takes the steps in order, so read it first:

1. `discovery.py` finds the entry point of that name. `importing.py` imports the entry point's
   plugin, and calls the hooks of `hooks.py` to learn what the plugin registers.
2. `options.py` turns the configuration's table into the plugin's options.
3. `structure.py` compares the plugin's required and optional methods with their protocols.
4. `trial_run.py` runs a state machine and its engine in temporary directories.

The result is the `MachineSource` of `source.py`. `backup_target.py` loads a backup target.
`named_class.py` tells MODULE:CLASS from the name of a backend, for `check` and the kit.
`origins.py` remembers the version of each plugin, and `outage.py` notices a database that is down.
`exits.py` turns a plugin's `sys.exit()` into an error where it would end a check as a success.
`start_timeout.py` asks a log's plugin how long a start may wait.
`earlier_version.py` gives its options to a class whose upgrade the kit tests.

The checks take milliseconds and find gross mistakes; the conformance kit finds the others.
"""
