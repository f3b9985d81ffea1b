"""Schema changes: the dry run, the decision when one takes effect, and `plan`."""
