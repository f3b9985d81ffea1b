"""Continuous backup: its targets, its format, and the code that writes and reads it."""
