"""`auto_encrypt.tls`: a client agent requests its certificate from the servers, and renews it before it expires.

The first request is sent before the rest of the agent starts. It uses connection type 7 (the first byte sent), for
which servers require no client certificate. The server's certificate is still verified.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.notifier import Notifier
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import sleep, timeout, timeout_at
from pyconsul_agent.env.base import Clock, Resolver
from pyconsul_agent.errors import ConsulError, DecodeError, NetError, NoServers, RPCError
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.runtime.gossip.address import parse_join_address
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.serf.consul import parse_server
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.connect_ca import CASignRequest, IndexedCARoots, SignedResponse
from pyconsul_agent.structs.member import Member, MemberStatus
from pyconsul_agent.structs.requests import DCSpecificRequest
from pyconsul_agent.tls.certificates import request_certificate
from pyconsul_agent.tls.contexts import IssuedCertificate
from pyconsul_agent.tls.pem import certificates
from pyconsul_agent.wire import msgpack, netrpc
from pyconsul_agent.wire.netrpc import FirstByte, MessageReader, ResponseHeader
from pyconsul_agent.wire.spiffe import Identity

SIGN_METHOD = "AutoEncrypt.Sign"
RESPONSE_TIMEOUT_S = 30.0
NEXT_SERVER_DELAY_S = 0.25
IMMEDIATE_ATTEMPTS = 2
"""How many attempts are made without a pause."""
BACKOFF_S_MAX = 600.0
RENEWAL_WINDOW = (0.6, 0.9)
"""The range, as fractions of a certificate's remaining lifetime, within which it is renewed."""
ROOTS_PAUSE_S, FAILED_PAUSE_S = 1.0, 10.0
ROOTS_WAIT = duration(60.0)
"""The timeout of a blocking query for the CA roots. A restore between two queries is noticed after this time."""
FAILURES_MAX = 3
"""The number of consecutive failed calls after which the certificate is assumed to be rejected."""
RENEWAL_SPREAD_S = 30.0
"""The period over which renewals are spread after a CA rotation."""
READ_BYTES = 64 * 1024


class CertificateRequest(Record):
    """The names for the certificate, and the servers to ask. `servers` are join addresses; ports are ignored."""

    node_name: str
    datacenter: str
    dns_names: Sequence[str]
    ip_addresses: Sequence[str]
    servers: Sequence[str]
    server_port: int


class AutoEncrypt:
    """Obtains and renews the certificate, and passes each new one to `take`.

    `members` returns the members of the LAN pool, which starts after the first certificate is obtained.
    """

    def __init__(
        self,
        certificate_request: CertificateRequest,
        dialer: ServerDialer,
        resolver: Resolver,
        clock: Clock,
        random: random.Random,
        log: Log,
        on_certificate: Callable[[IssuedCertificate], None],
        token: Callable[[], str] = lambda: "",
        members: Callable[[], Sequence[Member]] = tuple,
        resolve_addresses: Callable[[Sequence[str]], Awaitable[Sequence[str]]] | None = None,
    ) -> None:
        """Create the renewer. `resolve_addresses` resolves cloud auto-join strings to addresses, or raises NetError."""
        self._resolve_addresses = resolve_addresses
        self._members = members
        self._token = token
        self._certificate_request = certificate_request
        self._dialer = dialer
        self._resolver = resolver
        self._clock = clock
        self._random = random
        self._log = log
        self._on_certificate = on_certificate
        self._expires_at_s = 0.0
        self._renew_at = 0.0
        self._signer_key_id = self._root_id = ""
        self._renewal_event = asyncio.Event()
        self.signer_address = ""
        """The address, as it was configured or found, that has answered last."""

    async def obtain(self) -> None:
        """Request a certificate, retrying until a server issues one."""
        for pause_s in self._retry_delays():
            await sleep(pause_s)
            if await self._try_servers():
                return
            self._log.error("No servers successfully responded to the auto-encrypt request")

    async def run(self) -> None:
        """Renew the certificate until cancelled. Call `obtain` first."""
        while True:
            if self._renewal_event.is_set():  # otherwise this is a run after a failure, which keeps the time
                self._renewal_event.clear()
                left_s = self._expires_at_s - self._clock.wall_ns() / 1e9
                delay_s = max(left_s, RENEWAL_SPREAD_S) * self._random.uniform(*RENEWAL_WINDOW)
                self._renew_at = asyncio.get_running_loop().time() + delay_s
            try:
                async with timeout_at(self._renew_at):
                    await self._renewal_event.wait()
            except TimeoutError:
                await self.obtain()

    async def follow(self, roots: Callable[[DCSpecificRequest], Awaitable[IndexedCARoots]]) -> None:
        """Watch the CA roots until cancelled, and renew early if the signing key changes or servers reject the
        certificate.
        """
        index = failures = 0
        request = DCSpecificRequest(datacenter=self._certificate_request.datacenter, max_query_time=ROOTS_WAIT)
        while True:
            await sleep(ROOTS_PAUSE_S if index else FAILED_PAUSE_S)
            spread_s = RENEWAL_SPREAD_S
            try:
                ca_roots = await roots(replace(request, min_query_index=index))
                index, failures, is_outdated = ca_roots.index, 0, _signing_key_id(ca_roots) != self._signer_key_id
                if all(root.id != self._root_id for root in ca_roots.roots or ()):
                    spread_s = ROOTS_PAUSE_S  # after a restore: servers refuse every new connection
            except ConsulError as error:
                self._log.debug("Cannot watch the CA roots", error=str(error))
                # TLS 1.3 refuses a certificate after the handshake, so that looks like any lost connection.
                failures = 0 if isinstance(error, NoServers) else failures + 1
                index, is_outdated = 0, failures >= FAILURES_MAX
            if is_outdated:
                failures = 0
                await sleep(self._random.uniform(0, spread_s))
                await self.obtain()

    def _retry_delays(self) -> Iterator[float]:
        """Yield the pause before each attempt, with up to 25% jitter."""
        yield from (0.0,) * IMMEDIATE_ATTEMPTS
        for failures in itertools.count():
            yield backoff_s(failures, 1.0, BACKOFF_S_MAX) * self._random.uniform(1.0, 1.25)

    async def _iter_candidate_servers(self) -> AsyncGenerator[str]:
        """Yield the servers to ask. For a renewal, live members come first, as the configured ones may be gone."""
        members = self._members() if self._expires_at_s else ()
        alive_addresses = [
            member.address for member in members if member.status is MemberStatus.ALIVE and parse_server(member)
        ]
        for address in dict.fromkeys(alive_addresses):
            yield address
        configured_servers = self._certificate_request.servers
        try:  # resolve these last, so that a renewal makes no cloud API calls while a live server responds
            if self._resolve_addresses:
                resolved_addresses = await self._resolve_addresses(configured_servers)
            else:
                resolved_addresses = configured_servers
        except NetError as error:
            self._log.error("AutoEncrypt.Sign RPC failed", error=str(error))
            return
        for address in dict.fromkeys(resolved_addresses):
            if address not in alive_addresses:
                yield address

    async def _try_servers(self) -> bool:
        cert_request = self._certificate_request
        # The servers fill in the trust domain.
        uri = Identity("unknown", cert_request.datacenter, cert_request.node_name, is_agent=True).uri
        request, key = request_certificate(
            uri, ["localhost", *cert_request.dns_names], ["127.0.0.1", "::1", *cert_request.ip_addresses]
        )
        body = msgpack.encode(CASignRequest(datacenter=cert_request.datacenter, csr=request, token=self._token()))
        return await self._ask_servers(body, key)

    async def _ask_servers(self, body: bytes, key: str) -> bool:
        """Install the certificate of the first server that signs it, and return whether one did.

        Until the agent has a certificate it serves nothing, so it then also asks the next server if one is slow.
        """
        loop = asyncio.get_running_loop()
        is_first = not self._expires_at_s
        is_signed = False
        pending_count = 0
        finished = Notifier()
        attempts = TaskOwner(self._log)

        async def ask(address: str) -> None:
            nonlocal is_signed, pending_count
            try:
                for host in await self._resolver.resolve(parse_join_address(address, 1).host):
                    if (response := await self._request_certificate(host, body)) is not None and not is_signed:
                        self._install_certificate(response, key)
                        self.signer_address, is_signed = address, True
                        return
            except (NetError, ValueError) as error:
                self._log.error("AutoEncrypt.Sign RPC failed", addr=address, error=str(error))
            finally:
                pending_count -= 1
                finished.notify()

        def is_settled() -> bool:
            return is_signed or not pending_count

        try:
            async with aclosing(self._iter_candidate_servers()) as servers:
                async for address in servers:
                    pending_count += 1
                    attempts.start(ask(address), "certificate request")
                    await finished.until(is_settled, loop.time() + NEXT_SERVER_DELAY_S if is_first else None)
                    if is_signed:
                        break
            await finished.until(is_settled)
        finally:
            await attempts.close()
        return is_signed

    async def _request_certificate(self, host: str, body: bytes) -> SignedResponse | None:
        try:
            async with timeout(RESPONSE_TIMEOUT_S):
                return msgpack.decode(SignedResponse, await self._call(host, body))
        except (ConsulError, OSError, TimeoutError) as error:
            reason = str(error) or "i/o timeout"
            self._log.error(
                "AutoEncrypt.Sign RPC failed", addr=endpoint(host, self._certificate_request.server_port), error=reason
            )
            return None

    async def _call(self, host: str, body: bytes) -> bytes:
        """Make one call on a new connection, and return the reply. Raises RPCError with the server's error message."""
        reader, writer = await self._dialer.open(FirstByte.TLS_INSECURE, host, self._certificate_request.server_port)
        try:
            writer.write(netrpc.encode_request(1, SIGN_METHOD, body))
            messages = MessageReader(ResponseHeader)
            while (response := messages.next()) is None:
                if not (data := await reader.read(READ_BYTES)):
                    raise DecodeError("EOF")
                messages.feed(data)
        finally:
            writer.close()
        header, reply = response
        if header.error:
            raise RPCError(header.error)
        return reply

    def _install_certificate(self, response: SignedResponse, key: str) -> None:
        """Start using the signed certificate. Raises ValueError if it is invalid."""
        roots = [
            pem
            for root in response.connect_ca_roots.roots or ()
            for pem in (root.root_cert, *(root.intermediate_certs or ()))
        ]
        certificate = IssuedCertificate(
            chain=certificates(response.issued_cert.cert_pem),
            key=key,
            authorities=certificates("\n".join(response.manual_ca_roots or ())),
            mesh_authorities=certificates("\n".join(roots)),
            verify_server_hostname=response.verify_server_hostname,
        )
        if not certificate.chain:
            raise ValueError("the response has no certificate")
        self._on_certificate(certificate)
        self._signer_key_id = _signing_key_id(response.connect_ca_roots)
        self._root_id = response.connect_ca_roots.active_root_id
        self._renewal_event.set()
        self._expires_at_s = float(response.issued_cert.valid_before.unix_seconds)
        self._log.info("automatically upgraded to TLS")


def _signing_key_id(ca_roots: IndexedCARoots) -> str:
    return next((root.signing_key_id for root in ca_roots.roots or () if root.active), "")
