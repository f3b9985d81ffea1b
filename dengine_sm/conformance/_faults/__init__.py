"""Injected faults: kills, power loss and full disks, and the detector of nondeterminism."""
