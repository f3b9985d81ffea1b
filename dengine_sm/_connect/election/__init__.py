"""Decides which process becomes the primary worker of a directory, and whose code is deployed.

`rules.py` decides, `loop.py` carries the decisions out, and `worker.py` has this process's state.
"""
