"""What all tests share: their network, the fixtures for real agents, seeds, and the meaning of a missing program."""

from __future__ import annotations

import functools
import gc
import os
import secrets
import shutil
import subprocess
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

pytest.register_assert_rewrite("conformance", "tests.support.agents")

from pyconsul_agent import pytest_plugin  # noqa: E402
from pyconsul_agent.embed import instance  # noqa: E402
from pyconsul_agent.env.gc_pause import pause_gc  # noqa: E402
from pyconsul_agent.version import PRESENT_VERSION_VARIABLE  # noqa: E402
from scripts.lib.host import network  # noqa: E402
from tests.support import images, programs  # noqa: E402
from tests.support.addresses import claimed_net  # noqa: E402
from tests.support.agents import Agent, Program, cluster  # noqa: E402
from tests.support.docker_cleanup import exclusive_engine  # noqa: E402
from tests.support.processes import ROOT  # noqa: E402
from tests.support.tiers import FIRST_FRESH  # noqa: E402

TIER_MARKERS = ("gate", "heavy", "process", "docker", "long")


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    """The package's own fixtures, also where it is not installed."""
    if not pluginmanager.has_plugin("pyconsul"):
        pluginmanager.register(pytest_plugin, "pyconsul")


def pytest_configure() -> None:
    """Draw the fresh seeds before there are workers, check the variables, and keep the caller's cluster away."""
    if not (seed := os.environ.setdefault(FIRST_FRESH, str(secrets.randbelow(10**9)))).isdecimal():
        raise pytest.UsageError(f"${FIRST_FRESH} is a number, not {seed!r}")
    for name in filter(os.environ.get, ("CONSUL", *programs.CONSULS.values())):
        if not (executable := shutil.which(os.environ[name])):
            raise pytest.UsageError(f"${name} names no program: {os.environ[name]}")
        os.environ[name] = os.path.abspath(executable)  # agents run in folders of their own
    for name in [name for name in os.environ if name.startswith("CONSUL_") and name not in programs.CONSULS.values()]:
        del os.environ[name]


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """What the imports of tests make stays, so each worker would look for garbage in it in vain."""
    with pause_gc():
        result = yield
        gc.freeze()
    return result


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Add the markers that follow from others, before `-m` selects tests."""
    mark_heavy_variants(items)
    for item in items:
        if group := worker_group(item):
            item.add_marker(pytest.mark.xdist_group(group))


def mark_heavy_variants(items: list[pytest.Item]) -> None:
    """Apply the `heavy_variants` marker. Variants that already have a tier keep it."""
    seen: set[str] = set()
    for item in items:
        markers = {marker.name for marker in item.iter_markers()}
        if "heavy_variants" in markers and markers.isdisjoint(TIER_MARKERS):
            function = item.nodeid.partition("[")[0]
            if function in seen:
                item.add_marker(pytest.mark.heavy)
            seen.add(function)


def worker_group(item: pytest.Item) -> str | None:
    """Return the group of a test that shares something with others. One worker runs a group's tests, in order."""
    if item.get_closest_marker("xdist_group"):
        return None
    if item.get_closest_marker("docker"):
        return "containers"  # they share the engine's names and networks
    if has_module_fixture(item.path):
        return item.nodeid.partition("::")[0]
    return None


@functools.cache
def has_module_fixture(path: Path) -> bool:
    return b'scope="module"' in path.read_bytes()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = (*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed"))
    if any("long" in report.keywords for report in reports):
        terminalreporter.line(f"fresh seeds: {FIRST_FRESH}={os.environ[FIRST_FRESH]}")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("docker"):
        network.go_online()
    else:
        network.go_offline()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """A program that cannot be had skips its test with the reason. In CI it fails it."""
    report = yield
    if call.excinfo and call.excinfo.errisinstance(programs.Missing) and os.environ.get("CI") != "true":
        report.outcome, report.longrepr = "skipped", (str(item.path), item.location[1] or 0, str(call.excinfo.value))
    return report


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Agent]]:
    """`start(program, name, address, *flags)` starts an agent, which ends with the test. A failure shows its log."""
    with cluster(tmp_path) as start_agent:
        yield start_agent


@pytest.fixture
def net() -> Iterator[str]:
    """The first three parts of loopback addresses that are this test's alone."""
    with claimed_net("127.0.5") as prefix:
        yield prefix


@pytest.fixture
def without_coverage(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep scripts/coverage out of this test's subprocesses, where it would import modules of its own."""
    for name in ("COVERAGE_PROCESS_START", "COVERAGE_PROCESS_CONFIG"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture(scope="session")
def real() -> Program:
    """The command of a real Consul: $CONSUL, or else Debian 11's."""
    return (programs.real_consul(),)


@pytest.fixture
def presented_version(real: Program, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make agent processes report 1.10.11 if `real` is Consul 1.8 or 1.10, which cannot read virtual IPs."""
    version = subprocess.run([*real, "version"], capture_output=True, text=True, check=True).stdout
    if int(version.split(".")[1]) <= 10:
        monkeypatch.setenv(PRESENT_VERSION_VARIABLE, "1.10.11")


@pytest.fixture(scope="session")
def real_116() -> Program:
    """The command of Consul 1.16.4."""
    if not os.environ.get("CONSUL_116"):
        raise programs.Missing("$CONSUL_116 does not name the binary of Consul 1.16.4")
    return (programs.program(os.environ["CONSUL_116"]),)


@pytest.fixture(scope="session")
def own_network() -> None:
    """For tests that change addresses or take privileged ports."""
    if not network.go_offline():
        raise programs.Missing("a network namespace needs root on Linux")


@pytest.fixture(scope="session")
def image(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The name of the image, built from this checkout with the README's command."""
    programs.call(ROOT / "scripts" / "docker-engine")
    with exclusive_engine(tmp_path_factory.mktemp("docker-wrapper")), images.base_image():
        yield images.build("pyconsul")


@pytest.fixture(scope="session", autouse=True)
def real_limits() -> Iterator[None]:
    """Agents in this process have the limits of real ones, not the generous ones that users' tests get."""
    with patch.dict(instance.DEFAULTS):
        del instance.DEFAULTS["limits"]
        yield
