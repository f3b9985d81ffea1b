"""Reads backup files and the retained history: a snapshot and the log entries after it."""
