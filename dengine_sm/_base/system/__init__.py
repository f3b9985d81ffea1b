"""Helpers for the operating system, its clocks and the network."""
