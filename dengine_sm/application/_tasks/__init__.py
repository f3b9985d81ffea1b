"""Runs the tasks that commands have stored, and lets operators manage them."""
