"""Reads a state and its history for people and tools: pages, dumps, tables and diffs."""
