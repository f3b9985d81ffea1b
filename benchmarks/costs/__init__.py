"""The CPU time of many features, each beside a peer, on a small input and on a larger one.

    python -m benchmarks.costs [--only PATTERN ...] [--sizes 2000 20000] [--old-python PYTHON]

A time is that of all processes involved, so a busy computer changes it little. It is the least of
several turns. A ratio above 1 means that we need more than the peer. The growth is our time on the
last size, divided by that on the first. The rows of `limits.py` also measure a lag and memory.

A size counts rows, keys, commits or watches. A row that has a largest size gets smaller sizes in
the same proportion. With `--old-python`, the release that is installed for that Python takes turns
with ours, on states that it has written itself.

Needs Linux. A row is skipped if it needs a missing program: etcd, etcdctl or perf.
"""
