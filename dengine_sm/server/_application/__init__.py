"""The calls, pages and metrics that a `Machine` adds to the server."""
