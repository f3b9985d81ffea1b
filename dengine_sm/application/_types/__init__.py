"""Turns annotations into types, which check values and encode them as CBOR's data."""
