"""The commit log `embedded`, which keeps its entries in local files."""
