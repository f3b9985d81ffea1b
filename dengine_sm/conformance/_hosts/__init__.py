"""The life of nodes on a plugin that several processes share: a log store or a backup target.

host.py      a process that runs an agent, and can be killed
tripwire.py  interrupts a call of the plugin between two of its I/O operations
agent.py     what such a process does: it runs a node, or calls the plugin as a node does
life.py      the steps that both kinds of plugin have, and the comparison with the twin
"""
