"""`dengine-sm mirror`, which follows the log of a `Machine` into SQL without the machine's code.

The *source* is a data directory or a shared log, and the *destination* is an SQLite file or a
schema of PostgreSQL. The *replica* is the mirror's private set of the source's stored rows, and
the *copy* is the set of tables in the destination. A *claim* makes a process the destination's only
mirror.

The modules are:

service.py       opens both sides, and retries after failures
follower.py      decides when to resume, to copy again, and to erase
replica.py       reads the source into a private replica of its rows
backlog.py       collects the changes of the replica until they are committed
copy.py          commits the tables with their position, and checks their format
writer.py        creates, alters, fills and drops the tables
json_names.py    finds the user's views that read a removed field from a JSON column
changed_times.py names the user's views and triggers on times whose form a new format changes
warning.py       the lines of the column `_mirror.warning`
tables.py        turns a field's rows into the rows of its table
database.py      what the copy needs of a database; `sqlite*.py` and `postgres*.py` provide it
column_types.py  the types of the columns in each database
table_sql.py     the statements that create a table and add a column
export.py        `dengine-sm export`, which writes the same tables once, into an SQLite file
"""
