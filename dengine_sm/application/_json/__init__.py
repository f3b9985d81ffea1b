"""Converts values from and to JSON, and describes their types as JSON Schema."""
