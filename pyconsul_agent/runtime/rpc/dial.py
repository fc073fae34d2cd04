"""Dials the server port (8300) of other agents and writes the first byte, for every outgoing connection.

`runtime.rpc.server` is the other end (docs/internals/rpc.md#connection-types).
"""

from __future__ import annotations

import asyncio

from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import STREAM_BUFFER_BYTES, Net
from pyconsul_agent.env.net_errors import dial_failure, tls_reason
from pyconsul_agent.error_codes import ErrorCode, find_code
from pyconsul_agent.errors import DialError
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.runtime.rpc.source_address import open_server_stream
from pyconsul_agent.tls.contexts import AgentTLS
from pyconsul_agent.tls.stream import upgrade_to_tls
from pyconsul_agent.wire.netrpc import FirstByte

DIAL_TIMEOUT_S = 10.0
REFUSAL_WAIT_S = 0.5


class ServerDialer:
    """Opens one agent's connections to servers, with or without TLS according to the current settings.

    `datacenter` is the agent's own. `local_host` is its bind address, which `source_address` may choose to dial from.
    """

    def __init__(
        self, net: Net, *, local_host: str | None = None, tls: AgentTLS | None = None, datacenter: str = ""
    ) -> None:
        self._net = net
        self._local_host = local_host
        self._tls = tls or AgentTLS()
        self._datacenter = datacenter

    async def open(
        self,
        protocol: FirstByte,
        host: str,
        port: int,
        *,
        datacenter: str = "",
        timeout_s: float = DIAL_TIMEOUT_S,
        kind: type[asyncio.StreamReader] = asyncio.StreamReader,
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a connection for `protocol`, with a reader of class `kind`. Raises NetError.

        `datacenter` is the server's, if it differs. TLS_INSECURE is net/rpc for an agent that has no certificate yet.
        """
        streams = await open_server_stream(self._net, self._local_host, host, port, timeout_s=timeout_s, kind=kind)
        tls_contexts = self._tls.now
        if tls_contexts.rpc_calls is not None:
            first_byte = FirstByte.TLS_INSECURE if protocol == FirstByte.TLS_INSECURE else FirstByte.TLS
            streams[1].write(bytes([first_byte]))
            should_verify_name = tls_contexts.rpc_settings.verify_server_hostname
            name = self._tls.server_name(datacenter or self._datacenter) if should_verify_name else None
            try:
                async with timeout(timeout_s):
                    streams = await upgrade_to_tls(
                        streams, tls_contexts.rpc_calls, server_name=name, reader=kind(limit=STREAM_BUFFER_BYTES)
                    )
            except TimeoutError as error:
                raise dial_failure("tcp", endpoint(host, port), error) from None
            except OSError as error:
                raise DialError(tls_reason(error)) from error
            if not self._tls.accepts(streams[1]):
                streams[1].transport.abort()
                raise DialError("the server has been removed from the cluster")
            if first_byte == FirstByte.TLS_INSECURE:
                return streams
        elif protocol == FirstByte.TLS_INSECURE:
            streams[1].transport.abort()
            raise DialError("TLS is not configured")
        streams[1].write(bytes([protocol]))
        return streams

    async def refusal(self, host: str, port: int, datacenter: str) -> str | None:
        """Connect once to learn why a server rejects this agent's certificate. Raises NetError.

        Returns None if no alert arrives promptly. In TLS 1.3, the alert follows the handshake, so a call only sees its
        connection close.
        """
        if self._tls.now.rpc_calls is None:
            return None
        reader, writer = await self.open(FirstByte.CONSUL, host, port, datacenter=datacenter)
        try:
            async with timeout(REFUSAL_WAIT_S):
                await reader.read(1)
        except OSError as error:
            reason = tls_reason(error)
            return reason if find_code(reason, ErrorCode.TLS_ALERT_RECEIVED) else None
        finally:
            writer.transport.abort()
        return None
