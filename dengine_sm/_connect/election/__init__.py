"""Decides which process becomes the primary worker of a directory, and whose code is deployed.

`decisions.py` decides, `loop.py` carries that out, and `worker.py` has this process's state.
"""
