"""Every test must leave the process as it found it: no thread, no file descriptor, no event loop running."""

import asyncio
import contextlib
import gc
import os
import stat
import threading
import time

import pytest
from hypothesis import HealthCheck, is_hypothesis_test, settings

from tests.support.platforms import HAS_PROC

collect_ignore = ["support"]
"""It has no tests, and to import its sitecustomize.py would take the calls of Linux away."""
CLOSING_S = 30.0
DESCRIPTORS_SCANNED = 256
"""Without /proc, a leak is found only among the lowest descriptors, which the system hands out first."""

settings.register_profile("repeatable", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("repeatable")


def pytest_collection_finish(session):
    """Hypothesis draws from the constants of all modules imported so far, which would depend on a worker's tests."""
    if any(is_hypothesis_test(getattr(item, "obj", None)) for item in session.items):
        from hypothesis.internal.conjecture import providers

        constants = providers._get_local_constants()
        providers._get_local_constants = lambda: constants


def open_descriptors():
    """Descriptor -> what it is. The one that lists the directory is gone again, so it is left out."""
    descriptors = {}
    if not HAS_PROC:
        for number in range(DESCRIPTORS_SCANNED):
            with contextlib.suppress(OSError):
                status = os.fstat(number)
                descriptors[str(number)] = f"{stat.filemode(status.st_mode)[0]}:[{status.st_ino}]"
        return descriptors
    for name in os.listdir("/proc/self/fd"):
        try:
            descriptors[name] = os.readlink(f"/proc/self/fd/{name}")
        except FileNotFoundError:
            continue
    return descriptors


def non_daemon_threads():
    return {thread for thread in threading.enumerate() if not thread.daemon}


@pytest.fixture(autouse=True, scope="session")
def uvloop_has_its_pipe():
    """libuv makes one pipe per process, for signals, in its first loop; it is no test's fault."""
    try:
        import uvloop
    except ImportError:
        return
    loop = uvloop.new_event_loop()
    loop.run_until_complete(asyncio.sleep(0))
    loop.close()


@pytest.fixture(autouse=True, scope="module")
def short_collections():
    """Many tests collect garbage. What earlier modules keep (their imports and caches) is not walked again."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def leaves_nothing_behind(request):
    threads = non_daemon_threads()
    descriptors = open_descriptors()
    yield
    if request.session.exitstatus == pytest.ExitCode.INTERRUPTED:  # the test had no chance to clean up
        return
    new_threads = non_daemon_threads() - threads
    new_descriptors = open_descriptors().items() - descriptors.items()
    if new_descriptors:  # perhaps only waiting for the collector; anything else is a leak
        gc.collect()
        new_descriptors = open_descriptors().items() - descriptors.items()
    deadline = time.monotonic() + CLOSING_S
    while new_descriptors and threading.active_count() > 1 and time.monotonic() < deadline:
        time.sleep(0.01)  # an agent in another thread closes its end of a connection after the test has closed its own
        new_descriptors &= open_descriptors().items()
    assert not new_threads, f"threads left behind: {new_threads}"
    assert not new_descriptors, f"file descriptors left behind: {sorted(new_descriptors)}"


@pytest.fixture
async def clean_loop():
    from tests.support.loops import left_clean

    async with left_clean():
        yield


@pytest.fixture(autouse=True)
def leaves_no_tasks(request, leaves_nothing_behind):
    """pytest-asyncio would cancel them silently."""
    if request.node.get_closest_marker("asyncio"):
        request.getfixturevalue("clean_loop")
