"""Reads the logs, snapshots and values of `machine NAME/1`, from the second 0.1 preview."""
