"""Tests that Prometheus discovers and scrapes registered services, and notices when they are removed.

This uses Debian 11's package (2.24), because Debian 12's is built without Consul service discovery.
"""

from __future__ import annotations

import json
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import urlopen

from conformance.clients.scenario import Scenario
from tests.support.agents import Agent
from tests.support.processes import HTTP_PORT
from tests.support.programs import debian11
from tests.support.waiting import wait_for

ADDRESS = "127.0.21.4"
PORT = 9090

CONFIG = """
global: {{scrape_interval: 1s, scrape_timeout: 1s}}
scrape_configs:
- job_name: found
  consul_sd_configs: [{{server: '{agent}', node_meta: {{rack: r1}}}}]
  relabel_configs:
  - {{source_labels: [__meta_consul_service], regex: web, action: keep}}
  - {{source_labels: [__meta_consul_service_id], target_label: id}}
- job_name: tagged
  consul_sd_configs: [{{server: '{agent}', services: [web], tags: [blue]}}]
- job_name: agent
  metrics_path: /v1/agent/metrics
  params: {{format: [prometheus]}}
  static_configs: [{{targets: ['{agent}']}}]
"""
"""Discovery has its defaults. Scrapes are a minute apart by default, which would only make the test slower."""
METRICS = "/v1/agent/metrics"
TELEMETRY = 'telemetry { prometheus_retention_time = "1m", disable_hostname = true }'
"""Telemetry settings. The Prometheus format needs a retention time, and a host name would change the metric names."""


class Target(BaseHTTPRequestHandler):
    """An HTTP endpoint for Prometheus to scrape."""

    def do_GET(self) -> None:
        body = f"# TYPE shown gauge\nshown {self.server.server_address[1]}\n".encode()
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *values: object) -> None:
        """Suppress request logging."""


@contextmanager
def target() -> Iterator[int]:
    """Run a scrape target for the duration of the block, and yield its port."""
    with ThreadingHTTPServer((ADDRESS, 0), Target) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield int(server.server_address[1])
        finally:
            server.shutdown()


def query_api(path: str, *, address: str = ADDRESS, **arguments: str) -> Any:
    """Query the Prometheus API and return the `data` field, or None if there is no response."""
    try:
        with urlopen(f"http://{address}:{PORT}/api/v1/{path}?{urlencode(arguments)}", timeout=5) as reply:
            return json.load(reply)["data"]
    except HTTPError as error:
        error.close()
        return None
    except OSError, HTTPException, ValueError:
        return None


def healthy_targets(job: str) -> dict[str, dict[str, str]]:
    """Return the labels of a job's healthy targets before relabeling, keyed by service ID."""
    active_targets = (query_api("targets", state="active") or {"activeTargets": []})["activeTargets"]
    rows = [row for row in active_targets if row["scrapePool"] == job and row["health"] == "up"]
    return {row["discoveredLabels"].get("__meta_consul_service_id", ""): row["discoveredLabels"] for row in rows}


def query_values(query: str) -> dict[str, float]:
    """Return the values of an instant query, keyed by the `id` label."""
    answer = query_api("query", query=query) or {"result": []}
    return {row["metric"].get("id", ""): float(row["value"][1]) for row in answer["result"]}


def register(agent: Agent, number: int, port: int, *tags: str) -> None:
    """Register a service with metadata."""
    body = {"ID": f"web{number}", "Name": "web", "Port": port, "Tags": tags, "Meta": {"team": f"t{number}"}}
    answer = agent.request("PUT", "/v1/agent/service/register", body)
    assert answer.status == 200, answer


def run(scenario: Scenario) -> None:
    """Start Prometheus and an agent, and run the scenario."""
    binary = debian11("prometheus", "usr/bin/prometheus")
    with (
        scenario.agent(ADDRESS, "-node-meta=rack:r1", "-hcl", TELEMETRY) as agent,
        target() as first_port,
        target() as two,
    ):
        register(agent, 1, first_port, "blue", "v1")
        register(agent, 2, two, "green")
        with tempfile.TemporaryDirectory(prefix="prometheus-") as folder:
            config = Path(folder) / "prometheus.yml"
            config.write_text(CONFIG.format(agent=f"{ADDRESS}:{HTTP_PORT}"))
            flags = (f"--storage.tsdb.path={folder}/data", f"--web.listen-address={ADDRESS}:{PORT}")
            with scenario.process((binary, f"--config.file={config}", *flags), Path(folder) / "log"):
                follow(scenario, agent, first_port, two)


def follow(scenario: Scenario, agent: Agent, first_port: int, two: int) -> None:
    """Change the registrations, and check that Prometheus follows."""
    discovered = wait_for(
        lambda: len(current_targets := healthy_targets("found")) == 2 and current_targets, "both services are found"
    )
    labels = (discovered or {}).get("web1", {})
    for label, expected in {
        "__address__": f"{ADDRESS}:{first_port}",
        "__meta_consul_address": ADDRESS,
        "__meta_consul_dc": "dc1",
        "__meta_consul_health": "passing",
        "__meta_consul_metadata_rack": "r1",
        "__meta_consul_node": scenario.name,
        "__meta_consul_service": "web",
        "__meta_consul_service_metadata_team": "t1",
        "__meta_consul_service_port": str(first_port),
        "__meta_consul_tagged_address_lan": ADDRESS,
        "__meta_consul_tags": ",blue,v1,",
    }.items():
        assert labels.get(label) == expected, (f"label {label}", labels)
    expected = {"web1": float(first_port), "web2": float(two)}
    wait_for(lambda: query_values('shown{job="found"}') == expected, "both are scraped")
    wait_for(lambda: list(healthy_targets("tagged")) == ["web1"], "one has the tag that is asked for")
    register(agent, 2, two, "green", "blue")
    wait_for(lambda: set(healthy_targets("tagged")) == {"web1", "web2"}, "the other gets it")
    agent.send("/v1/agent/service/deregister/web1")
    wait_for(lambda: list(healthy_targets("found")) == ["web2"], "one has gone")
    wait_for(lambda: "web1" not in query_values('up{job="found"}'), "it is scraped no more")
    wait_for(lambda: query_values('up{job="agent"}') == {"": 1.0}, "our own metrics are scraped")
    size = 'consul_runtime_alloc_bytes{job="agent"}'
    wait_for(lambda: query_values(size).get("", 0) > 0, "they have Consul's names")
