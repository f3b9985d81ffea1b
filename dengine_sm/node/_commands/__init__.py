"""The way of a command through a node, in the order in which it passes the files.

node_methods.py        the methods of `Node` that commit commands, and those that call a `Machine`
session_request.py     the request with which a caller asks for a session
committer.py           has a `Machine` evaluate the command before it is logged
evaluation_context.py  what the evaluator of a `Machine` may ask of its node
proposer.py            batches commands into appends to the log
applier.py             follows the log, and applies the committed entries to the machine
session_table.py       keeps a repeated command from reaching a custom machine twice
failed_command.py      describes the command at which a custom machine has raised
remedy.py              tells the operator how to continue after such a command
timers.py              proposes empty commands when something becomes due and nobody writes
"""
