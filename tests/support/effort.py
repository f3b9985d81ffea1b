"""The one dial for longer runs of the randomized tests: `DENGINE_SM_EFFORT=20 make test-slow`."""

import os

EFFORT = int(os.environ.get("DENGINE_SM_EFFORT", "1"))
"""Multiplies the number of seeds, examples, kills and damaged copies."""
