"""`scripts/cluster --check`: the example cluster, step by step, on loopback and in containers."""

import subprocess
import sys

import pytest

from tests.support.processes import ROOT

CHECK = (sys.executable, ROOT / "scripts" / "cluster", "--check")


@pytest.mark.gate
@pytest.mark.process
def test_example_passes_on_loopback():
    assert subprocess.run([*CHECK, "--python", sys.executable]).returncode == 0


@pytest.mark.gate
@pytest.mark.docker
def test_example_passes_in_containers(image):
    assert subprocess.run([*CHECK, "--docker", "--image", image, "--no-build"]).returncode == 0
