"""Three hosts keep keys in RocksDB, and form their own cluster. It needs the program etcd.

pip install . ./plugins/dengine-sm-rocksdb './plugins/dengine-sm-etcd[peers]'
python examples/three_nodes/rocksdb_cluster.py

Besides log messages, it prints:

    host-1 has written 50 orders
    host-1 has 50 orders in rocksdb
    host-1 was killed
    host-2 has written 50 orders
    host-1 is back
    host-1 has 100 orders in rocksdb
"""

from local_peers import demonstrate

if __name__ == "__main__":
    demonstrate(backend="rocksdb")
