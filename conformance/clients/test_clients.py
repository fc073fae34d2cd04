"""Official clients, pinned by version, each against an agent of its own."""

import os

import pytest

from conformance.clients import (
    go_client,
    https,
    installs,
    libraries,
    patroni,
    prometheus,
    prometheus_discovery,
    provisioning,
    spring_cloud,
)
from conformance.clients.scenario import Scenario
from tests.support.processes import OURS
from tests.support.programs import real_consul
from tests.support.tiers import gated

CLIENTS = {
    "py-consul": libraries.py_consul,
    "python-consul": libraries.python_consul,
    "npm-consul": libraries.npm_consul,
    "prometheus": prometheus.run,
    "patroni": patroni.run,
    "https": https.run,
    "go": go_client.run,
    "prometheus3": prometheus_discovery.run,
    "spring": spring_cloud.run,
}
LONG = {"patroni": patroni.run, "terraform": provisioning.terraform, "ansible": provisioning.ansible}
INSTALLS = {
    "go": lambda: installs.go_program("go"),
    "prometheus3": lambda: installs.go_program("prometheus3"),
    "spring": lambda: installs.java_class_path("spring"),
    "py-consul": lambda: installs.python_client("py-consul"),
    "python-consul": lambda: installs.python_client("python-consul"),
    "npm-consul": installs.node_client,
    "envoy": lambda: installs.python_client("envoy"),
    "stack": lambda: installs.conda_programs("stack"),
    "consul": real_consul,
}


@pytest.mark.heavy
@pytest.mark.parametrize("name", gated(INSTALLS, ("py-consul", "go", "envoy", "stack", "consul")))
def test_client_library_installs(name):
    """Before the clusters run, whose sessions and checks would expire beside a compiler."""
    assert os.path.exists(str(INSTALLS[name]()).partition(":")[0])


@pytest.mark.process
@pytest.mark.parametrize("name", gated(CLIENTS, ("py-consul", "go")))
def test_client_library_passes_basic_checks(name):
    CLIENTS[name](Scenario(name, False, OURS))


@pytest.mark.long
@pytest.mark.parametrize("name", LONG)
def test_client_library_passes_full_checks(name):
    LONG[name](Scenario(name, True, OURS))
