"""SRV lookups against Consul's DNS interface. They use TCP, because a UDP response has at most three instances."""

from __future__ import annotations

import asyncio

from dnslib import QTYPE, RCODE, DNSError, DNSRecord

from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.api.errors import NoAnswer
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.primitives.hostport import endpoint

LOOKUP_TIMEOUT_S = 5.0


async def targets(server: tuple[str, int], name: str) -> list[tuple[tuple[str, int], int]]:
    """Return the host, port and weight of each SRV record. Raises ConsulError.

    The host is an IP address if the response includes one.
    """
    try:
        async with timeout(LOOKUP_TIMEOUT_S):
            response = DNSRecord.parse(await _exchange(server, DNSRecord.question(name, "SRV").pack()))
    except (OSError, EOFError, DNSError) as error:
        raise NoAnswer(f"DNS at {endpoint(*server)} did not respond: {str(error) or 'timed out'}") from error
    if response.header.rcode not in (RCODE.NOERROR, RCODE.NXDOMAIN):
        raise ConsulError(f"DNS at {endpoint(*server)} responded with {RCODE.get(response.header.rcode)}")
    hosts = {row.rname: row.rdata for row in response.ar if row.rtype in (QTYPE.A, QTYPE.AAAA, QTYPE.CNAME)}
    records = [row.rdata for row in response.rr if row.rtype == QTYPE.SRV]
    return [
        ((str(hosts.get(record.target, record.target)).rstrip("."), record.port), record.weight) for record in records
    ]


async def _exchange(server: tuple[str, int], question: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(*server)
    try:
        writer.write(len(question).to_bytes(2) + question)
        return await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
    finally:
        writer.close()
