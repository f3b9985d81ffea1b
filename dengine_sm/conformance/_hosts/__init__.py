"""Runs real nodes with faults on a plugin that processes share: a log store or a backup target.

host.py      a process that runs an agent, and can be killed
agent.py     the agent, which runs a node, or calls the plugin as a node does
tripwire.py  interrupts a call of the plugin between two of its I/O operations
life.py      runs a history of steps, injects faults, and compares with a reference replica

A *host* here is not a computer, but a test process that stands for one.
"""
