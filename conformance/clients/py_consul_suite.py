"""py-consul's own test suite against our image: `python -m conformance.clients.py_consul_suite [TEST...]`.

The tests come from the source distribution of the pinned release and run unchanged; most start a container. Other
arguments go to pytest, such as `tests/api/test_kv.py`, `-k session` or `--reruns=0`.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import uuid
from contextlib import ExitStack
from pathlib import Path

from conformance.clients.installs import BUILD_TIMEOUT_S, HERE, call, installed, python_client
from tests.support.processes import ROOT
from tests.support.programs import Missing, program, report_missing

NAME = "py-consul-suite"
PYTEST = ("-m", "pytest", "-p", "py_consul_plugin", "--override-ini=addopts=", "--reruns=3", "--tb=short", "-rfERs")
"""Reruns as in the suite's tox.ini; without its measurement of coverage."""


def source_archive(python: str) -> Path:
    """The source distribution of the pinned release, verified by its hash. Raises Missing."""
    pins = HERE / f"requirements-{NAME}.txt"

    def install(folder: Path) -> None:
        (pin,) = re.findall(r"^py-consul==.*(?:\n +--hash.*)+", pins.read_text(), re.MULTILINE)
        (folder / "pin.txt").write_text(pin)
        call(python, "-m", "pip", "download", "--no-deps", "--no-binary=py-consul", "-r", "pin.txt", cwd=folder)

    (archive,) = installed("py-consul-source", (pins,), install).glob("*.tar.gz")
    return archive


def remove_containers(label: str) -> None:
    """Remove what an interrupted run has left."""
    if left := call("docker", "ps", "-aq", f"--filter=label={label}").split():
        call("docker", "rm", "-fv", *left)


def run(image: str | None, versions: list[str], arguments: list[str]) -> int:
    """The exit code of pytest. Raises Missing."""
    program("docker")
    python, label = python_client(NAME), f"{NAME}-{uuid.uuid4().hex[:12]}"
    with tempfile.TemporaryDirectory(prefix=NAME) as folder, ExitStack() as cleanup:
        call("tar", "-xf", str(source_archive(python)), "--strip-components=1", "-C", folder)
        shutil.copy(HERE / "py_consul_plugin.py", folder)
        if image is None:
            image = label
            call(str(ROOT / "scripts" / "docker-engine"))
            subprocess.run([ROOT / "scripts" / "docker-build", "--tag", image], check=True, timeout=BUILD_TIMEOUT_S)
            cleanup.callback(call, "docker", "rmi", "--no-prune", image)
        elif not call("docker", "images", "-q", image):
            sys.exit(f"Docker has no image {image}")
        cleanup.callback(remove_containers, label)
        variables = {name: value for name, value in os.environ.items() if not name.startswith("CONSUL_")}
        variables |= {"SUITE_IMAGE": image, "SUITE_LABEL": label, "SUITE_VERSIONS": " ".join(versions)}
        return subprocess.run([python, *PYTEST, *arguments], cwd=folder, env=variables).returncode


def main() -> int:
    """Exit code of the program."""
    parser = argparse.ArgumentParser(prog=f"python -m {__spec__.name}", description=__doc__, allow_abbrev=False)
    parser.add_argument("--image", help="an image to test, instead of one built from this checkout")
    parser.add_argument("--version", action="append", default=[], help="one of the suite's versions; may be repeated")
    options, arguments = parser.parse_known_args()
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        return run(options.image, options.version, arguments)
    except Missing as reason:
        return report_missing(NAME, reason)


if __name__ == "__main__":
    sys.exit(main())
