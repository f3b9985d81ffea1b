"""Runs a real node through restarts, kills and restores, beside a reference replica (DET-1).

The checks NODES and RESTORE also use `history.py`, to draw and shrink their histories.
"""
