"""The log `peers`: each host runs one member of etcd under a *keeper*.

Raft is etcd's job. This package adds one rule, that an empty disk never inherits a vote; begin with
`rules.py`. Each row uses only the rows before it:

    addresses, options            the URL
    secret, directory, greeting   the format `peers/1`
    counts                        what tells an old copy of a disk from its original
    rules                         whether a host founds, joins, resumes or waits
    program, cluster              running etcd; asking the keepers and members
    host, quota, member           one host's checked settings, and its member
    keeper, launcher              the keeper's process, and how an application starts it
    founding, salvage, verify     the work of three commands
    store, commands               the `LogStore`, and `dengine-sm peers`
"""
