"""The log `peers`: each host runs one member of etcd under a *keeper*.

Raft is etcd's job. This package adds one rule: an empty disk never inherits a vote. Begin with
`rules.py`, which explains the rule and its terms. The table lists the modules and their subjects. A
module imports only from its own row and the rows above it:

    addresses, options            the URL
    secret, directory, greeting   the format `peers/1`
    counts, sockets               recognizing an old copy of a disk; the kernel's stuck connections
    rules                         whether to found, join, resume, wait, restart or defragment
    program, cluster              running etcd; asking the keepers and members
    host, quota, health           one host's checked settings, its space, and its reported state
    shrinking                     defragmenting a member below its quota, one host at a time
    care, streams                 looking after a running member, and after its Raft streams
    member, listener              the member's process; the keeper's port, and a new address
    keeper, launcher              the keeper's process, and how an application starts it
    founding, salvage, verify     the work of three commands
    store, commands               the `LogStore`, and `dengine-sm peers`
"""
