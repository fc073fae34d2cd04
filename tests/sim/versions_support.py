"""What test_versions.py shares with other tests."""

import pytest

EACH_VERSION = pytest.mark.parametrize(("version", "later"), [("1.10.11", False), ("1.16.4", True)])
