"""The life of a real node on a plugin, beside an undisturbed twin."""
