"""What the server's own services in `server/` share with the services of etcd's API in `etcd/`."""
