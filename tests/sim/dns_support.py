"""Shared setup for the DNS tests."""

import asyncio

from conformance.dns.replies import packet
from pyconsul_agent.wire import dns

DNS_PORT = 8600


async def query_dns(run, node, name, type_="A", wait_s=20.0):
    """The reply of a node's DNS, asked from another machine."""
    await run.load._ready.wait()

    async def exchange():
        net, replies = run.load._env.net, asyncio.Queue()
        socket = await net.datagrams(lambda data, _: replies.put_nowait(data), "0.0.0.0", 0)
        try:
            socket.send(packet({"name": name, "type": type_}), (run.nodes[node].ip, DNS_PORT))
            async with asyncio.timeout(wait_s):
                return dns.parse_message(await replies.get())
        finally:
            socket.close()

    return await run.load.process.call(exchange)


async def resolve_addresses(run, node, name="web.service.consul."):
    return [record.data[0][-1] for record in (await query_dns(run, node, name)).answers]
