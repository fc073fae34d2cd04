"""A real Prometheus, set up by the monitoring page with the files of examples/monitoring.

It must be silent about a healthy cluster, follow a new CA, and fire for a killed server and for a lost quorum.
So must the rules from Consul's telemetry page.
Its counters must stay right through an idle period and a rolling restart.
"""

import json
import shutil
import sys
import time
from urllib.parse import urlencode

import pytest

from conformance.stack.enrolled import EnrolledCluster
from conformance.stack.recipes import Recipe, complete_recipe
from tests.support.processes import ROOT
from tests.support.programs import debian11
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

FIRES_S = 240.0
IDLE_S = 100.0
"""Longer than the page's `prometheus_retention_time` and two scrapes."""
KEY_METRIC_RULES = {
    "Unhealthy": "consul_autopilot_healthy == 0",
    "SlowContact": 'consul_raft_leader_lastContact{quantile="0.9"} > 200',
    "Elections": "increase(consul_raft_state_candidate[1m]) > 0",
    "Leaderless": "sum(consul_server_isLeader) == 0",
    "RootExpires": "consul_mesh_active_root_ca_expiry < 30 * 86400",
    "Memory": "consul_runtime_sys_bytes > 2 * process_resident_memory_bytes",
    "Collections": "delta(consul_runtime_total_gc_pause_ns[1m]) > 2e9",
    "RateLimited": "increase(consul_client_rpc_exceeded[1m]) > 0",
    "FailedCalls": "increase(consul_client_rpc_failed[1m]) > 0",
}
"""What Consul's telemetry page says to look for. `Memory` stands in for the comparison with the machine's memory."""


@pytest.fixture
def enrolled(lan):
    cluster = EnrolledCluster(lan)
    cluster.until_well()
    return cluster


class Prometheus:
    """The API of one that runs on a machine."""

    def __init__(self, machine):
        self._machine = machine

    def _get(self, path):
        return self._machine.call(f"GET /api/v1/{path}", port=9090).json()["data"]

    def last_scrapes(self):
        """The time of the last scrape by address, of the targets that are up."""
        targets = self._get("targets")["activeTargets"]
        return {
            target["scrapeUrl"].split("/v1/")[0]: target["lastScrape"] for target in targets if target["health"] == "up"
        }

    def alerts(self, *states):
        """The names of those in these states."""
        return {alert["labels"]["alertname"] for alert in self._get("alerts")["alerts"] if alert["state"] in states}

    def query(self, expression):
        """Return the result of an instant query, as values by labels."""
        series = self._get(f"query?{urlencode({'query': expression})}")["result"]
        return {tuple(sorted(sample["metric"].items())): float(sample["value"][1]) for sample in series}

    def counters(self):
        """Return the names of the series that may only grow: counters, and the counts of summaries."""
        types = {name: entries[0]["type"] for name, entries in self._get("metadata").items()}
        counters = [name for name, kind in types.items() if kind == "counter"]
        return counters + [f"{name}_count" for name, kind in types.items() if kind == "summary"]

    def wait_for_new_scrapes(self):
        """Wait until each of the three servers has been scraped again."""
        before = set(self.last_scrapes().values())
        wait_for(
            lambda: len(set(self.last_scrapes().values()) - before) == 3, "new scrapes", timeout_s=FIRES_S, every_s=1
        )


def start_prometheus(cluster, extra_rules=()):
    path, host = debian11("prometheus", "usr/bin/prometheus"), cluster.client
    for name in ("prometheus.yml", "alerts.yml"):
        shutil.copy(ROOT / "examples" / "monitoring" / name, cluster.lan.folder)
    with (cluster.lan.folder / "alerts.yml").open("a") as alerts:
        for name, expression in extra_rules:
            alerts.write(f"      - {json.dumps({'alert': name, 'expr': expression})}\n")
    # What the packages of both would have made.
    host.run("mkdir -p /etc/prometheus; for name in pyconsul prometheus; do id $name || useradd -rU $name; done")
    flags = ("--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/var/lib/prometheus")
    host.add_unit("prometheus", path, *flags, "--web.listen-address=127.0.0.1:9090")
    with complete_recipe("monitoring") as page:
        page.write("/etc/pyconsul.d/metrics.hcl", *cluster.servers)
        cluster.restart_servers(Recipe("operations", "Rolling restart"))
        page.run("> prometheus.token", cluster.servers[0])
        page.write("/etc/pyconsul.d/ca-copy.hcl", host)
        page.run("restart prometheus", host)
    wait_for(lambda: cluster.api("GET /v1/status/leader", at=host), "the restarted client has found a server")
    cluster.until_status_passes()
    return Prometheus(host)


def test_prometheus_scrapes_and_alerts_across_ca_rotation(enrolled):
    prometheus, host = start_prometheus(enrolled, KEY_METRIC_RULES.items()), enrolled.client
    targets = {f"https://{server.address}:8501" for server in enrolled.servers}
    wait_for(lambda: prometheus.last_scrapes().keys() == targets, "three targets", timeout_s=FIRES_S)
    assert host.path("/var/lib/pyconsul-ca/ca.pem").stat().st_mode & 0o777 == 0o644

    enrolled.servers[0].run("pyconsul cluster rotate ca")
    # Without a restart, Prometheus could keep using its open connections.
    enrolled.restart_servers(Recipe("operations", "Rolling restart"))
    before = set(prometheus.last_scrapes().values())
    wait_for(lambda: len(set(prometheus.last_scrapes().values()) - before) == 3, "scrapes under the new CA")

    def troubles():
        return prometheus.alerts("pending", "firing")

    wait_for(lambda: not troubles(), "a healthy cluster has no alert", timeout_s=FIRES_S, detail=troubles)
    prometheus.wait_for_new_scrapes()
    assert not prometheus.alerts("firing")
    assert list(prometheus.query("consul_autopilot_healthy").values()) == [1, 1, 1]
    assert len(prometheus.query("process_open_fds < process_max_fds")) == 3
    enrolled.leader().power_off()
    wait_for(lambda: "ConsulServerDown" in prometheus.alerts("firing"), "a killed server fires", timeout_s=FIRES_S)
    assert "ConsulNoLeader" not in prometheus.alerts("firing"), "two servers have a leader"
    revealing = {"Unhealthy", "SlowContact"}
    wait_for(lambda: revealing <= prometheus.alerts("firing"), "Consul's rules", timeout_s=FIRES_S, detail=troubles)
    next(
        candidate for candidate in enrolled.servers if candidate.is_on and candidate is not enrolled.leader()
    ).power_off()
    wait_for(lambda: "ConsulNoLeader" in prometheus.alerts("firing"), "a lost quorum fires", timeout_s=FIRES_S)
    assert "ConsulServerDown" in prometheus.alerts("firing"), "the servers are still missed"
    assert {"Unhealthy", "Leaderless"} <= prometheus.alerts("firing")
    assert "ConsulNoFailureTolerance" not in troubles(), "a lost quorum is one cause"


def since(start):
    """Return the range selector from `start`, a time of `time.monotonic`, until now."""
    return f"[{int(time.monotonic() - start)}s]"


def counters_that_fell(prometheus, start, *, allowed):
    """Return the series that were reset more than `allowed` times since `start`."""
    resets = {name: prometheus.query(f"resets({name}{since(start)}) > {allowed}") for name in prometheus.counters()}
    return {name: series for name, series in resets.items() if series}


def count_logged(cluster, text):
    """Count how often the servers have logged a text."""
    return sum(server.log().count(text) for server in cluster.servers)


def test_counters_survive_idling_and_restarts_without_false_alerts(enrolled):
    prometheus, host = start_prometheus(enrolled), enrolled.client
    host.start("web", sys.executable, "-m", "http.server", "--bind=127.0.0.1", "8080")
    service = {"Name": "web", "Port": 8080, "Check": {"TCP": "127.0.0.1:8080", "Interval": "5s"}}
    enrolled.api("PUT /v1/agent/service/register", service, at=host)
    healthy_web = 'consul_health_instances{service="web", status="healthy"} == 1'
    wait_for(lambda: prometheus.query(healthy_web), "the service is scraped", timeout_s=FIRES_S, every_s=1)
    wait_for(lambda: not prometheus.alerts("pending", "firing"), "no alert at the start", timeout_s=FIRES_S, every_s=1)
    start = time.monotonic()
    prometheus.wait_for_new_scrapes()
    log_texts = {
        "consul_raft_state_candidate": "entering candidate state",
        "consul_raft_state_leader": "entering leader state",
    }
    before = {name: count_logged(enrolled, text) for name, text in log_texts.items()}
    assert set(log_texts) <= set(prometheus.counters())
    series_before = {name: prometheus.query(name) for name in prometheus.counters()}

    time.sleep(IDLE_S)
    assert counters_that_fell(prometheus, start, allowed=0) == {}
    missing_series = {name: series.keys() - prometheus.query(name).keys() for name, series in series_before.items()}
    assert {name: labels for name, labels in missing_series.items() if labels} == {}

    enrolled.restart_servers(Recipe("operations", "Rolling restart"))
    prometheus.wait_for_new_scrapes()
    prometheus.wait_for_new_scrapes()
    assert counters_that_fell(prometheus, start, allowed=1) == {}
    for name, text in log_texts.items():
        event_count = count_logged(enrolled, text) - before[name]
        (increase,) = prometheus.query(f"sum(increase({name}{since(start)}))").values()
        assert event_count >= 1, "the restart transfers the leadership"
        assert increase == pytest.approx(event_count, rel=0.25), "Prometheus extrapolates to the ends of the range"
    assert prometheus.query(f'count_over_time(ALERTS{{alertstate="firing"}}{since(start)})') == {}

    host.run("systemctl stop web")
    wait_for(lambda: prometheus.alerts("firing"), "the stopped service fires", timeout_s=FIRES_S, every_s=1)
    assert prometheus.alerts("firing") == {"ConsulServiceDown"}
