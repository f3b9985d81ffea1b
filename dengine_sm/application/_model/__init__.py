"""Binds what a `Machine` class declares to stored rows: schema, scope, timers and tasks."""
