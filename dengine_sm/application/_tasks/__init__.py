"""Runs the tasks that commands have stored, and lets operators manage them.

Its main modules:

scheduler   the loop of a node's task runner, which drives the other modules
lease       decides whether this node of a cluster runs the tasks
slots       picks the waiting tasks that begin next, by the rules in `turns` and `quarantine`
workers     runs each attempt in a thread, or on the event loop of `task_loop`
verdicts    decides whether an attempt has succeeded, has failed, or does not count
reports     commits the outcomes of attempts, and the changes of the task lease
"""
