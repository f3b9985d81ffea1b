"""The loader: from a name in the configuration to a state machine or a log that has been checked.

`load.py` takes the steps in order, so read it first:

1. `discovery.py` imports the plugin of that name, and asks the `hooks.py` what it registers.
2. `options.py` turns the configuration's table into the plugin's options.
3. `structure.py` compares its required and optional methods with their protocols.
4. `trial_run.py` runs a state machine and its engine in temporary directories.

The result is the `MachineSource` of `source.py`. `backup_target.py` loads a backup target.
The checks take milliseconds and find gross mistakes; the conformance kit finds the others.
"""
