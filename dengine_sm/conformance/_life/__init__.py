"""Runs a real node through restarts, kills and restores, beside a reference replica (DET-1).

node.py   the process that runs the node, and the actions that it performs
steps.py  the histories, and the actions that each of their steps stands for
twin.py   runs the histories, and compares the node with the reference replicas

The histories are drawn and shrunk by `_harness/history.py`, as those of NODES and RESTORE are.
"""
