"""Three real servers under seeded faults keep every promise (`scripts/torture`)."""

import subprocess
import sys

import pytest

from scripts.lib.torture.inside import why_not
from tests.support.processes import ROOT
from tests.support.programs import Missing
from tests.support.tiers import fresh_seeds, in_ci, in_full


@pytest.mark.parametrize(
    "options",
    [
        in_full("--seconds 60 --seed 7", id="short"),
        in_ci("--seconds 40 --seed 9 --tls", id="tls"),
        in_full("--seconds 600 --slow-disks 0.5", id="slow-disks"),
        in_full(f"--seconds 1200 --seed {fresh_seeds(1)[0]}"),
    ],
)
def test_client_history_is_consistent_under_faults(options):
    if reason := why_not():
        raise Missing(reason)
    assert subprocess.run([sys.executable, ROOT / "scripts" / "torture", *options.split()]).returncode == 0
