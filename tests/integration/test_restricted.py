"""The quick tier passes for a user without root, /proc or extra loopback addresses, as on a Mac."""

import os
import subprocess

import pytest

from tests.support.processes import ROOT


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can set up the restrictions")
def test_quick_tier_passes_under_macos_restrictions():
    done = subprocess.run(["nice", ROOT / "tests/support/restricted"], capture_output=True, text=True)
    without_skips = "\n".join(line for line in done.stdout.splitlines() if not line.startswith("SKIPPED"))
    assert done.returncode == 0, without_skips[-8000:] + done.stderr
