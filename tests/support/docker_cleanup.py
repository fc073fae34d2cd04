"""Labels the Docker objects that tests create, so that a run can remove what a killed run left behind.

The tests run the manual's commands, whose container names and ports are fixed. A developer's own cluster may have the
same names, so only a label proves that an object can be removed.

The same wrapper keeps the containers' packets on this machine. An internal network would do that, but cannot publish
the manual's ports. So it closes each of the three ways out:

* Agents get no recursor.
* Docker forwards a name that it does not know, such as that of a stopped server, only to the container's own loopback.
* A network has a fixed subnet. Otherwise, a recreated network may get another one, and agents would dial their peers'
  former addresses through the host's default route.
"""

from __future__ import annotations

import fcntl
import os
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from scripts.lib.host.downloads import cache
from tests.support.programs import Missing, call, program

LABEL = "pyconsul.test"
COMPOSE_PROJECT = "pyconsul-test-suite"
"""The default project is named after the clone's directory, and would share volumes with a developer's cluster."""
DOCKER_WRAPPER = """#!/bin/sh
case "$*" in
    "run "*) shift; set -- run --label {label} --dns 127.0.0.1 --env PYCONSUL_RECURSORS=none "$@" ;;
    "network create "*--subnet*) shift 2; set -- network create --label {label} "$@" ;;
    "network create "*) shift 2; set -- network create --label {label} --subnet 172.28.7.0/24 "$@" ;;
    "volume create "*) shift 2; set -- volume create --label {label} "$@" ;;
esac
exec {docker} "$@"
"""


def remove_test_objects() -> None:
    """Remove the containers, networks and volumes that any test run has created."""
    for label in (LABEL, f"com.docker.compose.project={COMPOSE_PROJECT}"):
        selection = ("--quiet", f"--filter=label={label}")
        if containers := call("docker", "ps", "--all", *selection).split():
            call("docker", "rm", "--force", "--volumes", *containers)
        for kind in ("network", "volume"):
            if names := call("docker", kind, "ls", *selection).split():
                call("docker", kind, "rm", *names)


@contextmanager
def exclusive_engine(wrapper_dir: Path) -> Iterator[None]:
    """Reserve the engine for this run, remove earlier runs' objects, and label new ones. Raises Missing."""
    wrapper = wrapper_dir / "docker"
    wrapper.write_text(DOCKER_WRAPPER.format(label=LABEL, docker=shlex.quote(program("docker"))))
    wrapper.chmod(0o755)
    cache().mkdir(parents=True, exist_ok=True)
    with (cache() / "docker.lock").open("w") as lock, pytest.MonkeyPatch.context() as patch:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Missing("another test run is using the Docker engine") from None
        patch.setenv("PATH", str(wrapper_dir), prepend=os.pathsep)
        patch.setenv("COMPOSE_PROJECT_NAME", COMPOSE_PROJECT)
        patch.setenv("CLUSTER_DIR", str(wrapper_dir / "cluster"))  # not a developer's receivers and backups
        remove_test_objects()
        try:
            yield
        finally:
            remove_test_objects()
