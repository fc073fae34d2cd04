"""A real Prometheus, set up by the monitoring page with the files of examples/monitoring.

It must be silent about a healthy cluster, follow a new CA, and fire for a killed server and for a lost quorum.
"""

import shutil

import pytest

from conformance.stack.recipes import Recipe, whole
from tests.support.processes import ROOT
from tests.support.programs import debian11
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

FIRES_S = 240.0


class Prometheus:
    """The API of one that runs on a machine."""

    def __init__(self, machine):
        self._machine = machine

    def _get(self, path):
        return self._machine.call(f"GET /api/v1/{path}", port=9090).json()["data"]

    def scraped(self):
        """The time of the last scrape by address, of the targets that are up."""
        targets = self._get("targets")["activeTargets"]
        return {each["scrapeUrl"].split("/v1/")[0]: each["lastScrape"] for each in targets if each["health"] == "up"}

    def alerts(self, *states):
        """The names of those in these states."""
        return {each["labels"]["alertname"] for each in self._get("alerts")["alerts"] if each["state"] in states}


def start_prometheus(cluster):
    path, host = debian11("prometheus", "usr/bin/prometheus"), cluster.client
    for name in ("prometheus.yml", "alerts.yml"):
        shutil.copy(ROOT / "examples" / "monitoring" / name, cluster.lan.folder)
    # What the packages of both would have made.
    host.run("mkdir -p /etc/prometheus; for name in pyconsul prometheus; do id $name || useradd -rU $name; done")
    flags = ("--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/var/lib/prometheus")
    host.add_unit("prometheus", path, *flags, "--web.listen-address=127.0.0.1:9090")
    with whole("monitoring") as page:
        page.write("/etc/pyconsul.d/metrics.hcl", *cluster.servers)
        cluster.restart_servers(Recipe("rolling-restart"))
        page.run("> prometheus.token", cluster.servers[0])
        page.write("/etc/pyconsul.d/ca-copy.hcl", host)
        page.run("restart prometheus", host)
    return Prometheus(host)


def test_prometheus_scrapes_over_https_through_a_new_ca_and_alerts_fire(enrolled):
    seen, host = start_prometheus(enrolled), enrolled.client
    targets = {f"https://{server.address}:8501" for server in enrolled.servers}
    wait_for(lambda: seen.scraped().keys() == targets, "three targets", timeout_s=FIRES_S)
    assert host.path("/var/lib/pyconsul-ca/ca.pem").stat().st_mode & 0o777 == 0o644

    enrolled.servers[0].run("pyconsul cluster rotate ca")
    enrolled.restart_servers(Recipe("rolling-restart"))  # or Prometheus could go on with the connections that it has
    before = set(seen.scraped().values())
    wait_for(lambda: len(set(seen.scraped().values()) - before) == 3, "scrapes under the new CA")

    def troubles():
        return seen.alerts("pending", "firing")

    wait_for(lambda: not troubles(), "a healthy cluster has no alert", timeout_s=FIRES_S, detail=troubles)
    enrolled.leader().power_off()
    wait_for(lambda: "ConsulServerDown" in seen.alerts("firing"), "a killed server fires", timeout_s=FIRES_S)
    assert "ConsulNoLeader" not in seen.alerts("firing"), "two servers have a leader"
    next(each for each in enrolled.servers if each.is_on and each is not enrolled.leader()).power_off()
    wait_for(lambda: "ConsulNoLeader" in seen.alerts("firing"), "a lost quorum fires", timeout_s=FIRES_S)
    assert "ConsulServerDown" in seen.alerts("firing"), "the servers are still missed"
