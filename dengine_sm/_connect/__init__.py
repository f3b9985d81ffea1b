"""`connect`: a state machine for the threads and processes of a service.

One process, the primary worker, runs the node of a directory, and the other processes call it.

    connection.py, target.py   `connect` checks its arguments, and finds the directory or servers
    variables.py               decides which `DENGINE_SM__` variables a connection follows
    opener.py                  opens a connection at its first call, and again after a fork
    shared_log_opener.py       takes the calls of a task to the service in its own process
    exit_hook.py               closes an open connection when its process exits
    calls/                     takes a command or query to the node, and has the rules of retries
    election/                  decides which process is the primary worker, and whose code deploys
    primary/                   how the primary worker starts, serves and stops the node
    custom/                    what only a custom state machine needs
    application/               what only a `Machine` needs

Each open connection has one background thread, which runs its router, its queue of commands and
its election, and also the node while this process is the primary worker.

This package works for any kind of machine, through the protocols `Connectable` and `PrimaryPart`.
`_connect/application/` implements them for a `Machine`, and runs its local queries.

If the directory, its log or its sockets are replaced or deleted, no write into the old files is
acknowledged. The node restarts on the new files; while there are none, calls raise `DataLossError`.
"""
