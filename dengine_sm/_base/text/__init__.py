"""Helpers for text that users type or see: input, locations, passwords, JSON and names."""
