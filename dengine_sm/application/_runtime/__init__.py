"""Turns calls into committed effects, and has the state machine that applies effects."""
