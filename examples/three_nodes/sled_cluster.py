"""Three hosts keep keys in sled, and form their own cluster. It needs the program etcd, and Rust.

pip install . ./examples/dengine-sm-sled './plugins/dengine-sm-etcd[peers]'
python examples/three_nodes/sled_cluster.py

Besides log messages, it prints:

    host-1 has written 50 orders
    host-1 has 50 orders in sled
    host-1 was killed
    host-2 has written 50 orders
    host-1 is back
    host-1 has 100 orders in sled
"""

from local_peers import demonstrate

if __name__ == "__main__":
    demonstrate(backend="sled")
