"""The `dict`, `list`, `set` and `Table` fields of a machine, which keep their items in rows."""
