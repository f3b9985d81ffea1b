"""`connect`: a state machine for the threads and processes of a service.

One process hosts the node of a directory, and the others send it their commands:

    query              Connection ─▶ LocalReader, in the caller's thread
    blocking command   Connection ─▶ Dispatcher ─▶ CommandClient ─▶ the hosting process
    anything else      Connection ─▶ Router ─▶ the node in this process, or a Client

The `Router` runs in a background thread. So does the `ElectionLoop`, which carries out what
`election.decide` says about who hosts and deploys.

This folder serves any machine, and asks it through `Hosted` and `HostPart`. The `custom_` files
answer for a custom machine. `application/_hosted/connect/` answers for a `Machine`, and has the
first two paths.

If the directory, its log or its sockets are replaced or deleted, no write into the old files is
acknowledged. The node restarts on the new files; while there are none, calls raise `DataLossError`.
"""
