"""Spring Cloud Consul: the application in spring/ registers, finds services and follows its configuration."""

from __future__ import annotations

import json
import tempfile
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

from conformance.acl.calls import manage, ready
from conformance.clients.installs import SHORT_LIVED_JVM, java_class_path
from conformance.clients.scenario import FOLLOW_S, Scenario, create_token
from tests.support.acl import DEFAULT_DENY
from tests.support.agents import Agent
from tests.support.programs import program
from tests.support.waiting import wait_for, wait_for_value

ADDRESS = "127.0.21.7"
PORT = 8080
START_S = 240.0
RULES = """
key_prefix "config/" { policy = "read" }
node_prefix "" { policy = "read" }
service_prefix "" { policy = "read" }
service "shop" { policy = "write" }
"""


def query_app(path: str) -> Any:
    """Query the application and return its response, or the error."""
    try:
        with urlopen(f"http://{ADDRESS}:{PORT}/{path}", timeout=FOLLOW_S) as reply:
            return json.load(reply)
    except HTTPError as error:
        with error:
            return repr(error)
    except (OSError, HTTPException) as error:
        return repr(error)


def run(scenario: Scenario) -> None:
    """Start, exercise and stop the application, using its own token under default-deny ACLs."""
    class_path = java_class_path("spring")
    with scenario.agent(ADDRESS, DEFAULT_DENY) as agent, tempfile.TemporaryDirectory() as folder:
        ready(agent)
        manage(agent, "PUT", "kv/config/application/shop/greeting", b"shared")
        token = create_token(agent, RULES)
        command = (
            program("java"), *SHORT_LIVED_JVM, f"-Djava.io.tmpdir={folder}", "-cp", class_path, "shop.Shop",
            f"--server.address={ADDRESS}", f"--server.port={PORT}", f"--spring.cloud.consul.host={ADDRESS}",
            f"--spring.cloud.consul.config.acl-token={token}", f"--spring.cloud.consul.discovery.acl-token={token}",
        )  # fmt: skip

        def registered() -> Any:
            return manage(agent, "GET", "catalog/service/shop")

        with scenario.process(command, Path(folder) / "log") as process:
            wait_for(lambda: process.poll() is not None or registered(), timeout_s=START_S, every_s=0.5, what="start")
            assert process.poll() is None, "the application has ended"
            actual = [(row["ServiceTags"], row["ServiceMeta"]["team"]) for row in registered()]
            assert actual == [(["blue"], "sales")], ("it registers with tags and metadata", actual)
            follow(scenario, agent)
            process.terminate()
            wait_for_value(registered, [], "it deregisters when it stops")


def follow(scenario: Scenario, agent: Agent) -> None:
    """Check the application's behavior while it is running."""

    def shows(step: str, path: str, *expected: str) -> None:
        wait_for_value(lambda: query_app(path), list(expected), step)

    shows("its health check passes and it finds itself", "services/shop", f"http://{ADDRESS}:{PORT}")
    stock = {"Name": "stock", "Port": 81, "Check": {"TTL": "1h", "Status": "passing"}}
    manage(agent, "PUT", "agent/service/register", stock)
    shows("it lists the services", "services", "consul", "shop", "stock")
    shows("it finds another service", "services/stock", f"http://{ADDRESS}:81")
    manage(agent, "PUT", "agent/check/fail/service:stock")
    shows("it leaves out a failed instance", "services/stock")

    shows("it is configured from the shared prefix", "greeting", "shared")
    manage(agent, "PUT", "kv/config/application/shop/greeting", "grüezi".encode())
    shows("a changed key refreshes it", "greeting", "grüezi")
    manage(agent, "PUT", "kv/config/shop/shop/greeting", b"own")
    shows("a new key under its own prefix wins", "greeting", "own")
