"""The allowance for a slow or busy machine."""

import os

SLOWNESS = float(os.environ.get("PYCONSUL_TEST_SLOWNESS", "1"))
"""The multiplier for every real-time limit that a test asserts. Use 1 on an idle machine."""
