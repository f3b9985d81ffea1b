"""Injected faults (kills, power loss, full disks, damage), and the detector of nondeterminism."""
