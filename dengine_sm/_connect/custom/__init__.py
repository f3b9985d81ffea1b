"""What `connect` does only for a custom state machine, whose commands and queries are bytes.

`_connect/application/` has the counterparts of these files for a `Machine`.
"""
