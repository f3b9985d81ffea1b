"""Reads the retained history, which is a snapshot and the log entries after it."""
