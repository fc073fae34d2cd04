"""py-consul's own tests, unchanged from the source distribution of the pinned release, against our image."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from conformance.clients.installs import HERE, ensure_installed, python_client
from tests.support.docker_cleanup import LABEL, remove_test_objects
from tests.support.programs import call

pytestmark = [pytest.mark.long, pytest.mark.docker]

NAME = "py-consul-suite"
TESTS = 396
PYTEST = ("-m", "pytest", "-p", "py_consul_plugin", "--override-ini=addopts=", "--reruns=3", "--tb=short", "-rfERs")
"""Reruns as in the suite's tox.ini; without its measurement of coverage."""


def source_archive(python: str) -> Path:
    """The source distribution of the pinned release, verified by its hash. Raises Missing."""
    pins = HERE / f"requirements-{NAME}.txt"

    def install(folder: Path) -> None:
        (pin,) = re.findall(r"^py-consul==.*(?:\n +--hash.*)+", pins.read_text(), re.MULTILINE)
        (folder / "pin.txt").write_text(pin)
        call(python, "-m", "pip", "download", "--no-deps", "--no-binary=py-consul", "-r", "pin.txt", cwd=folder)

    (archive,) = ensure_installed("py-consul-source", (pins,), install).glob("*.tar.gz")
    return archive


def test_py_consul_suite_passes(image, tmp_path):
    python = python_client(NAME)
    call("tar", "-xf", source_archive(python), "--strip-components=1", "-C", tmp_path)
    shutil.copy(HERE / "py_consul_plugin.py", tmp_path)
    variables = os.environ | {"SUITE_IMAGE": image, "SUITE_LABEL": LABEL}
    try:
        done = subprocess.run([python, *PYTEST], cwd=tmp_path, env=variables, capture_output=True, text=True)
    finally:
        remove_test_objects()
    assert done.returncode == 0, done.stdout[-8000:] + done.stderr
    assert f" {TESTS} passed" in done.stdout.splitlines()[-1]
