"""The debug log shows each HTTP request once, with its caller and without secrets, whichever path answers it."""

import asyncio
from contextlib import closing

import pytest

from pyconsul_agent.env.base import open_stream
from pyconsul_agent.telemetry.events import DEBUG
from tests.sim.cluster_support import run_example
from tests.support.acl_cluster import ROOT, simulate


@pytest.mark.gate
def test_debug_monitor_logs_requests_without_tokens():
    async def scenario(run):
        await run.put("client1", "key", "value")
        for node in (run.cluster.leader, run.nodes["client1"]):
            logs = node.agent._logs
            monitor = logs.monitor(format="modern", level=DEBUG, wake=lambda: None)
            for _ in range(4):  # the later ones come from the cache or a shortcut
                await run.ask(node.name, "GET", "/v1/kv/key")
                await run.ask(node.name, "PUT", "/v1/kv/other", b"secret value")
            await run.ask(node.name, "GET", "/v1/kv/absent?token=hunter2&x=a%0Ab")
            await asyncio.sleep(0.1)
            lines = [line for line in monitor.take() if "Request finished" in line]
            assert sum("method=GET url=/v1/kv/key " in line and "status=200" in line for line in lines) == 4
            assert sum("method=PUT url=/v1/kv/other " in line for line in lines) == 4
            assert len(lines) == 9 and "status=404" in lines[-1] and "token=<hidden>" in lines[-1]
            assert all("from=10.0.0.101 " in line for line in lines)
            assert not any(text in line for line in lines for text in ("hunter2", "secret value", "\n"))
            logs.unmonitor(monitor)
            assert node.agent._http.request_log is None

    run_example(scenario)


@pytest.mark.parametrize(("query", "is_json"), [("logjson", True), ("logjson=false", False)])
def test_logjson_needs_no_value(query, is_json):
    async def scenario(site):
        api = await site.server()
        reader, writer = await open_stream(site.env.net, api.node.ip, 8500)
        with closing(writer):
            target = f"/v1/agent/monitor?loglevel=debug&{query}"
            writer.write(f"GET {target} HTTP/1.1\r\nHost: agent\r\nX-Consul-Token: {ROOT}\r\n\r\n".encode())
            await reader.readuntil(b"\r\n\r\n")
            await api.ok("GET /v1/status/leader")
            await reader.readuntil(b"\r\n")  # the size of the first chunk
            assert (await reader.read(1) == b"{") is is_json

    simulate(scenario)
