"""A whole agent: what it shows of passwords, and that one address cannot fill its ports."""

import asyncio
import json

import pytest

from pyconsul_agent.env.base import open_stream
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.checks import CheckDefinition
from tests.support.acl_cluster import simulate


def test_check_and_watch_passwords_are_redacted():
    urls = ["http://user:tiger@{}/v1/status/leader", "http://user:tiger@{}/no?token=tiger", "http://u:tiger/x@{}/"]

    async def scenario(site):
        secret_urls = [url.format("10.0.0.11:8500") for url in urls] + ["https://user:tiger@10.0.0.11:1/"]
        checks = [
            CheckDefinition(name=f"c{number}", http=url, interval=duration(1), body="tiger")
            for number, url in enumerate(secret_urls)
        ]
        watches = [
            {"type": "nodes", "handler_type": "http", "http_handler_config": {"path": url}}
            for url in (*secret_urls, "http://10.0.0.11:1/tiger")
        ]
        scripts = ({"args": ["mysql", "-ptiger"]}, {"args": "mysql -ptiger"}, {"handler": "mysql -ptiger"})
        watches += [{"type": "event", "name": "never", **script} for script in scripts]
        api = await site.server(checks=checks, watches=watches, log_level="debug")
        outputs = [check["Output"] for check in (await api.ok("GET /v1/agent/checks")).values()]
        assert len(outputs) == 4 and all(":***@" in output for output in outputs)
        assert outputs[0].startswith("HTTP GET http://user:***@10.0.0.11:8500/v1/status/leader: 200")
        assert any("watch handler" in line and "http://10.0.0.11:1/***" in line for line in site.log)
        responses = [await api.ok(f"GET /v1/{path}") for path in ("agent/self", "agent/checks", "health/state/any")]
        assert "tiger" not in json.dumps(responses) + "".join(site.log)

    simulate(scenario)


@pytest.mark.parametrize(
    ("port", "tries"), [(8300, 110), (8301, 130), (8302, 130), (8400, 330), (8500, 210), (8502, 520), (8600, 110)]
)
def test_one_address_cannot_exhaust_connections(port, tries):
    async def is_kept(net, address):
        reader, writer = await open_stream(net, address, port, timeout_s=1)
        try:
            async with asyncio.timeout(0.5):
                await reader.read()
        except TimeoutError:
            return writer
        except OSError:
            return None
        writer.close()
        return None

    async def scenario(site):
        api = await site.server(ports={"grpc": 8502, "rpc": 8400, "dns": 8600})
        other = make_env(site.world, site.world.host("10.0.0.77"))
        connections = await asyncio.gather(*(is_kept(site.env.net, api.node.ip) for _ in range(tries)))
        assert 100 <= sum(map(bool, connections)) < tries
        assert await is_kept(other.net, api.node.ip)

    simulate(scenario)
