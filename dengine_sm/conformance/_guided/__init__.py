"""A search that follows the author's code, and feeds answers into later commands.

messages.py  commands, queries and answers as trees of values, in words, JSON, CBOR or raw bytes
runs.py      one history on a machine, in which a value may refer to an earlier answer
edits.py     the random changes to commands and histories, with the constants of the code
search.py    keeps each history that reaches something new, and varies it further
"""
