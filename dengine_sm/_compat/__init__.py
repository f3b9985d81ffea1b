"""Adapters and readers for earlier releases; each is imported only when it is needed."""
