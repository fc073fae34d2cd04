"""The pytest options, seed parameters and shared agents for the differential search."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterator

import pytest

from conformance.differences.agents import CONSUL_VARIABLE
from conformance.differences.families import FAMILIES
from conformance.differences.pair import LAYOUTS, LEADERS, Pair, Setup
from tests.support.addresses import claimed_net, worker_ip
from tests.support.processes import OURS
from tests.support.programs import Missing
from tests.support.tiers import FIRST_FRESH


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the search's command-line options."""
    add = parser.getgroup("differences from Consul").addoption
    add("--seeds", default=f"1-{len(FAMILIES)}", help="N, A-B, or fresh:COUNT")
    add("--layouts", default="apart", help=f"some of {','.join(LAYOUTS)}, which the seeds take in turn")
    add("--families", default=",".join(FAMILIES), help="some of %(default)s, which the seeds take in turn")
    add("--control", action="store_true", help="Consul takes our place too, so nothing may differ")
    add("--shrinks", default=2, type=int, help="how many findings of a seed are shrunk")
    add("--findings", default="build/differences", help="the folder for the sequences of findings")


@pytest.hookimpl(trylast=True)  # after the fresh seeds are drawn
def pytest_configure(config: pytest.Config) -> None:
    """Reject unknown option values."""
    for option, choices in (("layouts", LAYOUTS), ("families", FAMILIES)):
        if unknown := set(config.getoption(option).split(",")) - set(choices):
            raise pytest.UsageError(f"--{option}: no {', '.join(sorted(unknown))}; there are {', '.join(choices)}")
    if not _list_cases(config):
        raise pytest.UsageError("no seed fits these --seeds, --families and --layouts")


def _parse_seeds(config: pytest.Config) -> range:
    text, first = config.getoption("seeds"), int(os.environ[FIRST_FRESH])
    try:
        if text.startswith("fresh:"):
            return range(first, first + int(text.removeprefix("fresh:")))
        return range(int(text.partition("-")[0]), int(text.rpartition("-")[2]) + 1)
    except ValueError:
        raise pytest.UsageError(f"--seeds is N, A-B or fresh:COUNT, not {text!r}") from None


def _list_cases(config: pytest.Config) -> list[tuple[str, str, int]]:
    """List the (layout, family, seed) cases, in an order that minimizes agent restarts."""
    choices = [
        (layout, family)
        for layout in config.getoption("layouts").split(",")
        for family in config.getoption("families").split(",")
        if not ((FAMILIES[family].is_local or FAMILIES[family].is_peered) and layout in LEADERS)
    ]
    cases = [(*choices[seed % len(choices)], seed) for seed in _parse_seeds(config) if choices]
    return sorted(
        cases,
        key=lambda case: (
            case[0],
            case[1] in ("acl", "jwt"),
            FAMILIES[case[1]].is_peered,
            FAMILIES[case[1]].is_local,
            case[1] == "local",
        ),
    )


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Generate one test per seed."""
    if "layout" in metafunc.fixturenames:
        metafunc.parametrize(("layout", "family", "seed"), _list_cases(metafunc.config))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Print the seeds, and the observations that did not count as failures."""
    counts: Counter[str] = Counter()
    for outcome in ("passed", "failed"):
        for report in terminalreporter.getreports(outcome):
            counts.update(dict(report.user_properties))
    if counts:
        terminalreporter.line(f"--seeds {_parse_seeds(config)[0]}-{_parse_seeds(config)[-1]}")
    for label, count in sorted(counts.items()):
        terminalreporter.line(f"{count:>7} {label}")


@pytest.fixture(scope="session")
def pair_of(pytestconfig: pytest.Config) -> Iterator[Callable[..., Pair]]:
    """Provide the agents for a layout, with or without ACLs. They keep running until a test needs different ones."""
    if not (binary := os.environ.get(CONSUL_VARIABLE)):
        raise Missing(f"${CONSUL_VARIABLE} names no binary of Consul 1.16.4")
    real = (binary,)
    our_program = real if pytestconfig.getoption("control") else OURS
    with claimed_net(worker_ip("127.0.77")) as net:
        pair = Pair(Setup(our_program, real), net)

        def pair_of(layout: str, acl: bool, grpc: bool = False, peered: bool = False, only_local: bool = False) -> Pair:
            nonlocal pair
            if pair.setup != (setup := Setup(our_program, real, layout, acl, grpc, peered, only_local)):
                pair.close()
                pair = Pair(setup, net)
            return pair

        yield pair_of
        pair.close()
