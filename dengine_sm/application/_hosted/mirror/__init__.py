"""`dengine-sm mirror`, which follows the log of a `Machine` into SQL without the machine's code.

service.py       opens both sides, and retries after failures
follower.py      decides when to resume, to copy again, and to erase
replica.py       reads the source into a private replica of its rows
copy.py          writes the tables and the position, in the format `mirror/1`
tables.py        turns a field's rows into the rows of its table
database.py      what the copy needs of a database; `sqlite.py` and `postgres.py` provide it
column_types.py  the types of the columns in each database
"""
