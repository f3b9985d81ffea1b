"""Starts, serves and stops the node of a directory, in the primary worker."""
