"""Checks of a storage engine, which is called directly and compared with a dict."""
