"""`connect`: a `Machine` for the threads and processes of a service.

One process hosts the node of a directory, and the others send it their commands:

    query              Connection ─▶ LocalReader, in the caller's thread
    blocking command   Connection ─▶ Dispatcher ─▶ CommandClient ─▶ the hosting process
    anything else      Connection ─▶ Router ─▶ the node in this process, or a Client

The `Router` runs in a background thread. So does `Hosting`, which carries out what
`election.decide` says about who hosts and deploys.
"""
