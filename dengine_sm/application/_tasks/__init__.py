"""Runs the tasks that commands have stored, and lets operators manage them.

scheduler   the loop of a node's task runner, which drives the other modules
lease       decides whether this node of a cluster runs the tasks
slots       gives slots to the tasks of `_runtime/backlog.py`, as `turns` and `quarantine` allow
workers     runs each `attempt` in a thread or on the `task_loop`; `verdicts` decides its outcome
reports     commits the outcomes
"""
