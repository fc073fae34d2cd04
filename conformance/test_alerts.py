"""A real Prometheus with the files of examples/monitoring.

It must be silent about a healthy cluster, and fire for a killed server and for a lost quorum. One that is built without
`consul_sd_configs` gets the servers' addresses as the recipe says.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import tempfile
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.agents import Agent, leader_known
from tests.support.processes import OURS, ROOT
from tests.support.programs import debian11
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

EXAMPLE = ROOT / "examples" / "monitoring"
TELEMETRY = '-hcl=telemetry { prometheus_retention_time = "60s", disable_hostname = true }'
FIRES_S = 240.0


class Prometheus:
    """What it tells."""

    def __init__(self, address: str) -> None:
        self.address = address

    def get(self, path: str) -> Any:
        """The data of an answer of its API."""
        with urllib.request.urlopen(f"http://{self.address}/api/v1/{path}", timeout=10) as answer:
            return json.load(answer)["data"]

    def alerts(self, *states: str) -> set[str]:
        """The names of those in these states."""
        return {each["labels"]["alertname"] for each in self.get("alerts")["alerts"] if each["state"] in states}


@contextmanager
def prometheus(path: str, address: str, client: Agent, servers: Sequence[Agent]) -> Iterator[Prometheus]:
    """One that runs while inside."""
    settings = (EXAMPLE / "prometheus.yml").read_text().replace("127.0.0.1", client.address)
    if b"sd_consul_rpc_failures_total" not in Path(path).read_bytes():  # a metric of that discovery
        targets = json.dumps([f"{server.address}:8500" for server in servers])
        settings = settings.partition("consul_sd_configs")[0] + f"static_configs: [{{targets: {targets}}}]\n"
    with tempfile.TemporaryDirectory(prefix="prometheus-") as folder:
        shutil.copy(EXAMPLE / "alerts.yml", folder)
        Path(folder, "prometheus.yml").write_text(settings)
        flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--log.level=error"]
        with subprocess.Popen([path, *flags, f"--web.listen-address={address}"], cwd=folder) as process:
            try:
                yield Prometheus(address)
            finally:
                process.kill()


def watch(seen: Prometheus, client: Agent, servers: list[Agent]) -> None:
    """Kill the leader, then a follower."""
    wait_for(lambda: len(seen.get("query?query=up==1")["result"]) == 3, timeout_s=FIRES_S, what="three targets")
    wait_for(lambda: not seen.alerts("pending", "firing"), "a healthy cluster has no alert", timeout_s=FIRES_S)
    leader = next(server for server in servers if leader_known(client) == f"{server.address}:8300")
    leader.kill()
    wait_for(lambda: "ConsulServerDown" in seen.alerts("firing"), "a killed server fires", timeout_s=FIRES_S)
    assert ("ConsulNoLeader" in seen.alerts("firing")) is False, "two servers have a leader"
    next(each for each in servers if each.runs and leader_known(client) != f"{each.address}:8300").kill()
    wait_for(lambda: "ConsulNoLeader" in seen.alerts("firing"), "a lost quorum fires", timeout_s=FIRES_S)
    assert ("ConsulServerDown" in seen.alerts("firing")) is True, "the servers are still missed"


def test_alerts_fire_for_a_killed_server_and_a_lost_quorum(start, net):
    path, flags = debian11("prometheus", "usr/bin/prometheus"), (TELEMETRY, f"-retry-join={net}.1")
    servers = [start(OURS, f"s{n}", f"{net}.{n}", "-server", "-bootstrap-expect=3", *flags) for n in (1, 2, 3)]
    client = start(OURS, "client", f"{net}.4", *flags)
    wait_for(lambda: leader_known(client), "a leader")
    with prometheus(path, f"{net}.5:9090", client, servers) as seen:
        watch(seen, client, servers)
