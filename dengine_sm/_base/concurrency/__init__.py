"""Helpers for threads, event loops and the calls that pass between them."""
