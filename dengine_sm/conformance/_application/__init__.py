"""`MachineTests`, the kit for a `Machine` class."""
