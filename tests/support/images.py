"""Builds the container image as users do, also on a host that cannot reach an image registry."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from scripts.lib.host.downloads import run_download
from tests.support.processes import ROOT
from tests.support.programs import call

SUBSTITUTE = "pyconsul-base:trixie"
SUBSTITUTE_LABEL = "pyconsul.inputs"


@contextmanager
def base_image() -> Iterator[None]:
    """Give the substitute the name of the Dockerfile's base image, if the engine lacks the real one. Raises Missing.

    The name is removed afterwards, so that no other project builds on the substitute. Only root can build the
    substitute; for other users, `docker build` pulls the real image.
    """
    (name,) = re.findall(r"^ARG BASE_IMAGE=(.*)", (ROOT / "Dockerfile").read_text(), re.MULTILINE)
    inspection = subprocess.run(["docker", "image", "inspect", name], capture_output=True, text=True)
    if os.geteuid() != 0 or (inspection.returncode == 0 and SUBSTITUTE_LABEL not in inspection.stdout):
        yield
        return
    call(ROOT / "scripts" / "docker-base.sh")
    call("docker", "tag", SUBSTITUTE, name)
    try:
        yield
    finally:
        call("docker", "rmi", name)


def build(tag: str, *flags: str) -> str:
    """Run `docker build -t TAG .` in this checkout, and return the tag."""
    result = run_download(["docker", "build", "-t", tag, *flags, "."], cwd=ROOT)
    assert result.returncode == 0, result.stdout + result.stderr
    return tag
