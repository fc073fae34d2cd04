"""External checks with expectations on a real agent, registered by the Python client."""

import pytest

from pyconsul_agent import Check, sync
from tests.support.waiting import wait_for


@pytest.mark.gate
@pytest.mark.consul(external_checks={"enabled": True})
def test_agent_runs_external_checks_registered_by_client(consul):
    url = f"{consul.url}/v1/agent/self"
    checks = [
        Check.http(url, expect_json={"Config.Datacenter": "dc1"}, interval=1, id="right"),
        Check.http(url, expect_status=[204], interval=1, status="passing"),
    ]
    with sync.Consul(consul.url) as client:
        client.catalog.register("rds", "127.0.0.1", service="db", checks=checks)
        wait_for(lambda: all(check.output for check in client.health.node_checks("rds")), timeout_s=60, tolerate=())
        actual = [(row.id, row.service_id, row.status) for row in client.health.node_checks("rds")]
        assert actual == [("right", "db", "passing"), ("service:db:2", "db", "critical")]
        for invalid_check in (Check.script(["true"]), Check.tcp("a:1", failures_before_critical=2)):
            with pytest.raises(ValueError, match=r"only HTTP, TCP, UDP|do not support FailuresBeforeCritical"):
                client.catalog.register("rds", "127.0.0.1", checks=[invalid_check])
