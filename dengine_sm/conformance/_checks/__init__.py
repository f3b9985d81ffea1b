"""The stages of the checks. `_stages.py` says which clause and which subject gets each."""
