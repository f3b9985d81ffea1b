"""Hostile commands, which the kit derives from a workload's own."""
