"""Takes a call from its caller to the node, for any kind of machine.

A command passes `dispatcher.py` in the caller's thread, and then `command_queue.py` and `sender.py`
in the background thread. `command_queue.py` has all the rules of its retries. A query that cannot
be answered directly passes `router.py`. `execute_many` begins in `series_caller.py`.
"""
