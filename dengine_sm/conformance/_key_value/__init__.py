"""The workload and the reference model for key-value machines."""
