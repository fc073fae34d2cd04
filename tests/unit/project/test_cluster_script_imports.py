"""`scripts/cluster` runs in a checkout that has neither tests nor installed packages."""

import shutil
import subprocess
import sys

from tests.support.processes import ROOT


def test_cluster_script_needs_neither_tests_nor_conformance(tmp_path):
    shutil.copytree(ROOT / "scripts", tmp_path / "scripts", ignore=shutil.ignore_patterns("__pycache__"))
    (tmp_path / "pyconsul_agent").symlink_to(ROOT / "pyconsul_agent")
    # The script compares its options only after it has imported the modules for every mode.
    command = [sys.executable, "-I", "-S", tmp_path / "scripts" / "cluster", "--wan", "--docker"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.stderr.endswith("error: --wan runs on loopback, not in containers\n"), done.stderr
