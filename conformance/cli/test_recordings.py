"""Our command line says what Consul 1.16.4 said.

The runs of a set-up share its agents, and some build on earlier ones.
"""

import signal

import pytest

from conformance.cli.replay import GOLDEN, ON_PURPOSE, SETUPS, load, replay_run
from conformance.recordings import RECORDED_VERSION
from pyconsul_agent.version import PRESENT_VERSION_VARIABLE

pytestmark = [pytest.mark.process, pytest.mark.gate]

RUNS = [
    pytest.param(name, run, id=f"{name}-{run['name']}", marks=pytest.mark.xdist_group(f"cli-{name}"))
    for name in SETUPS
    for run in load(GOLDEN)
    if run["setup"].removesuffix("-denied") == name and run["name"] not in ON_PURPOSE
]


@pytest.fixture(scope="module")
def setup(request):
    # A shell starts what runs in the background deaf to interrupts, and so would be the commands that are ended by one.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(PRESENT_VERSION_VARIABLE, RECORDED_VERSION)
        instance = SETUPS[request.param]()
        try:
            instance.start()
            yield instance
        finally:
            instance.stop()


@pytest.mark.parametrize(("setup", "run"), RUNS, indirect=["setup"], scope="module")
def test_command_output_matches_recording(setup, run):
    assert replay_run(run, setup) == []
