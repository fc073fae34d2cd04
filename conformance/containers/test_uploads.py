"""Agents with 256 MiB survive 1,500 concurrent uploads of 500 KB, and a lock at the same agent is kept meanwhile.

Run it with `-s` to see the responses and the peak memory.
"""

import asyncio
import os
import resource
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from conformance.containers.engine import Containers
from conformance.containers.load import HTTP_PORT, ask
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.docker, pytest.mark.long]

UPLOADS = 1500
VALUE = os.urandom(500_000)
REQUEST = b"PUT /v1/kv/report HTTP/1.1\r\nHost: agent\r\nContent-Length: %d\r\n\r\n%b" % (len(VALUE), VALUE)
STALL_S = 15
NO_CONNECTION_LIMIT = ("-hcl", "limits { http_max_conns_per_client = 2000 }")
"""The default for programs on the agent's own machine. These uploads come from outside its container."""


async def upload(host, data):
    try:
        reader, writer = await asyncio.open_connection(host, HTTP_PORT)
    except OSError:
        return "no connection"
    try:
        writer.write(data)
        async with asyncio.timeout(STALL_S):
            return (await reader.readline())[9:12].decode() or "closed"
    except TimeoutError:
        return "stalled"
    except OSError:
        return "closed"
    finally:
        writer.transport.abort()


async def burst(host, data):
    return Counter(await asyncio.gather(*(upload(host, data) for _ in range(UPLOADS))))


def test_agents_with_256_mib_survive_a_burst_of_uploads_and_keep_a_lock(image):
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    containers = Containers(
        image,
        "pyconsul-uploads",
        "172.28.9",
        "127.28.9",
        servers=1,
        clients=1,
        memory="256m",
        flags=NO_CONNECTION_LIMIT,
    )
    try:
        containers.create_network()
        for node in containers.nodes.values():
            containers.create(node)
        for node in containers.nodes.values():
            host = containers.address(node)
            status, session = wait_for(
                lambda host=host: (reply := ask(host, "PUT", "/v1/session/create", {"TTL": "10s"}))[0] == 200 and reply,
                "a session",
            )
            assert ask(host, "PUT", f"/v1/kv/{node.name}?acquire={session['ID']}") == (200, True)
            for name, data in (("finished", REQUEST), ("unfinished", REQUEST[:-1])):
                with ThreadPoolExecutor(1) as pool:
                    outcomes = pool.submit(asyncio.run, burst(host, data))
                    while not outcomes.done():
                        assert ask(host, "PUT", f"/v1/session/renew/{session['ID']}")[0] == 200
                        assert ask(host, "PUT", "/v1/kv/small", 1) == (200, True)
                        time.sleep(0.5)
                peaks = [containers.peak_memory_bytes(other) >> 20 for other in containers.nodes.values()]
                print(f"{name} at {node.name}: {dict(outcomes.result())}, peak MiB of server and client {peaks}")
                assert outcomes.result()["429"] and outcomes.result()["200" if name == "finished" else "stalled"]
            status, (row,) = ask(host, "GET", f"/v1/kv/{node.name}")
            assert (status, row["Session"]) == (200, session["ID"])
        for node in containers.nodes.values():
            state = containers.inspect(node)["State"]
            assert state["Running"] and not state["OOMKilled"]
    finally:
        containers.remove()
