"""The typed connections of a `Machine`, and the queries that run in the calling process."""
