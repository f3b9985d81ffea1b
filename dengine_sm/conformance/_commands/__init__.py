"""The kit's model of a command. Nothing here runs a machine.

messages.py        the parser: commands, queries and answers as trees of fields
variations.py      ordinary values for a field: other names, amounts and dates
awkward_values.py  the table of those values, also for the arguments of a `Machine`
mutations.py       hostile values for a field
times.py           the dates of entries, and the waits between them
"""
