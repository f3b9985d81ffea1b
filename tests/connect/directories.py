"""Deletes directories that a running node uses."""

import shutil


def delete_at_once(directory):
    """A node that noticed a deletion halfway would put new files in the way of the rest."""
    shutil.rmtree(directory.rename(directory.with_name("being-deleted")))
