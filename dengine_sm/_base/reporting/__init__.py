"""Helpers for errors, logging and monitoring."""
