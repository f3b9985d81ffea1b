"""What `connect` does only for a custom state machine, whose commands and queries are bytes.

`application/_hosted/connect/` has the counterparts of these files for a `Machine`.
"""
