"""The built-in commands, as the help lists them. A command's module is imported when it runs."""

from __future__ import annotations

GROUPS: dict[str, dict[str, tuple[str, str]]] = {
    "Use, test and write a plugin": {
        "backends": ("_plugins", "List the installed backends, logs and backup targets."),
        "check": ("_plugins", "Check a plugin, as a node does before it starts."),
        "conformance": ("_conformance", "Run the conformance kit on a plugin or an application."),
        "run": ("_run", "Run a node on the backend that you name."),
        "new": ("_new", "Start a project: a plugin or an application."),
    },
    "Operate a node": {
        "config": ("_config", "Check a configuration, or show what is in effect."),
        "cluster": ("_cluster", "Try a cluster on this host, or seed one with data."),
        "status": ("_status", "Describe a node, or the data of a stopped one."),
        "dashboard": ("_dashboard", "Serve the status page."),
        "switch": ("_switch", "Switch a custom state machine's log to a new version."),
        "user": ("_user", "Manage users, their roles and their tokens."),
    },
    "Applications": {
        "call": ("_call_query", "Run a command or a query."),
        "query": ("_call_query", "Run a query, also of a custom state machine."),
        "tasks": ("_tasks_timers", "List, retry and cancel tasks."),
        "timers": ("_tasks_timers", "List, retry and cancel timers."),
        "plan": ("_plan", "Say what deploying a class would do."),
        "record": ("_run", "Record the calls in a log, to replay them on new code."),
    },
    "Keys and values": {
        "get": ("_put_get", "Print a value."),
        "put": ("_put_get", "Set a key."),
        "delete": ("_put_get", "Delete a key."),
        "cas": ("_put_get", "Compare and swap."),
        "scan": ("_put_get", "List keys and values."),
        "load": ("_load", "Load a file of puts and deletes."),
        "watch": ("_watch_lock_lease", "Print changes as they happen."),
        "lease": ("_watch_lock_lease", "Manage leases, whose keys expire together."),
        "lock": ("_watch_lock_lease", "Run a command while holding a lock."),
        "elect": ("_watch_lock_lease", "Become the leader, or print who is."),
    },
    "Read the data": {
        "history": ("_history", "List the commits in the retained history."),
        "dump": ("_load", "Print the state as lines of JSON."),
        "export": ("_export", "Write the state as an SQLite database."),
        "mirror": ("_mirror", "Keep a live copy of the state in SQLite or PostgreSQL."),
    },
    "Back up and repair": {
        "backup": ("_backup", "Write the data into one file."),
        "verify": ("_backup", "Check every byte of a backup or a data directory."),
        "restore": ("_backup", "Make a data directory of a backup, or of an earlier state."),
        "keep-backup": ("_backup", "Let a moved data directory keep its continuous backup."),
        "move": ("_move", "Move the data of a directory to a shared log, or back."),
        "recover": ("_run", "Recover a data directory after data loss."),
        "snapshot": ("_snapshot_defrag", "Take a snapshot now."),
        "defrag": ("_snapshot_defrag", "Give unused disk space back."),
        "purge": ("_purge", "Erase the history and deleted values."),
    },
}
"""For each section of the help, its commands with their modules and summaries."""

MODULES = {name: module for group in GROUPS.values() for name, (module, _) in group.items()}

OF_OWN_PLUGINS = {"dengine_sm_etcd.peers": "Create, run and repair a cluster of your own hosts."}
"""The summary of each command of this project's plugins, by the module of its entry point."""
