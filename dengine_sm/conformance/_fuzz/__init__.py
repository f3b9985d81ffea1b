"""Tests with commands derived from the workload's: hostile values, reloads and hash seeds."""
