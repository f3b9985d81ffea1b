"""What the tools of an operator do with the state of a `Machine`."""
