"""Checks with large states and large chunks."""
