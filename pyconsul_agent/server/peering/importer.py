"""Writes the resources received from a peer to the raft log, subject to limits. Only that peer's rows can change."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice

from pyconsul_agent.aio.pacing import run_paced
from pyconsul_agent.aio.tasks import run_all
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.capabilities import VersionGate
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.rate import TokenBucket
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.raft.driver import RaftNode
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.peering.gateways import ADDRESSES_MAX
from pyconsul_agent.server.peering.identity import address_problem, own_trust_bundle, roots_problem
from pyconsul_agent.server.peering.instances import (
    Command,
    Instance,
    import_commands,
    to_imported_instance,
    without_oversized,
)
from pyconsul_agent.server.peering.rows import PeeringRows
from pyconsul_agent.server.peering.stream import TEXT_CHARACTERS_MAX, Resource, StreamError
from pyconsul_agent.state.keys import peer_key
from pyconsul_agent.state.schema import ServiceRow
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.peering import SIDECAR_SUFFIX, Peering
from pyconsul_agent.structs.requests import DeregisterRequest, RegisterRequest
from pyconsul_agent.structs.slices import Steps
from pyconsul_agent.structs.versioned_fields import drop_unsupported_fields
from pyconsul_agent.wire.peering import (
    BUNDLE_TYPE_URL,
    NAME_LIST,
    SERVICE_LIST_TYPE_URL,
    SERVICE_TYPE_URL,
    TRUST_BUNDLE,
)
from pyconsul_agent.wire.protobuf import BYTES, parse_fields
from pyconsul_agent.wire.subscribe import INSTANCE

SERVICES_MAX = 20_000
INSTANCES_MAX = 50_000
IMPORTED_BYTES_MAX = 128 * 1024 * 1024
"""The maximum total size of the instances imported from one peer."""
WRITES_PER_BATCH = 64
WRITES_PER_S, WRITES_BURST = 2_000.0, 20_000.0
DECODED_BYTES_PER_STEP = 16 * 1024


class Importer:
    """Applies the resources of one stream. Methods raise StreamError for bad input, and RPCError if a write fails."""

    def __init__(
        self, store: Store, raft: RaftNode, clock: Clock, version_gate: VersionGate, rows: PeeringRows, peering: Peering
    ) -> None:
        self.exported_names: tuple[str, ...] | None = None
        """The peer's list of exported services, or None until it has been received."""
        self._store = store
        self._raft = raft
        self._clock = clock
        self._rows = rows
        self._id = peering.id
        self._peer = peering.name
        self._version_gate = version_gate
        self._service_sizes: dict[str, tuple[int, int]] | None = None
        """The instance count and total size in bytes of each imported service."""
        self._oversize_problems: dict[str, str] = {}
        """The problem of each imported service that has an instance which is too large."""
        self._write_limit = TokenBucket(WRITES_PER_S, WRITES_BURST, clock.monotonic())

    async def apply(self, resources: Sequence[Resource]) -> None:
        """Apply a batch of resources from `PeerStream.take_resources`."""
        first_resource = resources[0]
        try:
            if first_resource.type_url == SERVICE_TYPE_URL:
                await self._import_services(resources)
            elif first_resource.type_url == SERVICE_LIST_TYPE_URL:
                await self._list(NAME_LIST.decode(first_resource.payload).names or ())
            elif first_resource.type_url == BUNDLE_TYPE_URL:
                await self._import_bundle(first_resource.payload)
            else:
                await self._import_addresses(NAME_LIST.decode(first_resource.payload).names or ())
        except DecodeError as error:
            raise StreamError(f"the peer sent a malformed resource: {error}") from None

    def problem(self) -> str | None:
        """Return the reason why an instance is not imported, or None."""
        return next(iter(self._oversize_problems.values()), None)

    async def delete_all(self) -> None:
        """Delete every imported row."""
        await self._delete_instances(self._stored_services())
        await self._delete_empty_nodes(self._stored_nodes())

    async def _import_services(self, resources: Sequence[Resource]) -> None:
        sizes = await self._measure_imported_services()
        services: dict[str, list[Instance]] = {}
        for resource in resources:
            parts = [value for number, kind, value in parse_fields(resource.payload) if (number, kind) == (1, BYTES)]
            parts, problem = without_oversized(parts, resource.name)
            self._oversize_problems.pop(resource.name.lower(), None)
            if problem is not None and len(self._oversize_problems) < SERVICES_MAX:
                self._oversize_problems[resource.name.lower()] = problem
            sizes.pop(resource.name.lower(), None)
            if parts:
                sizes[resource.name.lower()] = len(parts), sum(map(len, parts))
            if len(parts) > INSTANCES_MAX:
                break
            services[resource.name.lower()] = await run_paced(self._decode_instances(parts, resource.name))
        counts, lengths = zip((0, 0), *sizes.values(), strict=True)
        if len(sizes) > SERVICES_MAX or sum(counts) > INSTANCES_MAX or sum(lengths) > IMPORTED_BYTES_MAX:
            limits_text = f"{SERVICES_MAX} services, {INSTANCES_MAX} instances or {IMPORTED_BYTES_MAX >> 20} MiB"
            raise StreamError(f"the peer exports more than {limits_text}")
        tables = self._store.tables
        old_nodes = {
            row.node for name in services for row in tables.imported_services.lookup("name", peer_key(self._peer, name))
        }
        await self._write(import_commands(tables, self._peer, services))
        await self._delete_empty_nodes(old_nodes)

    def _decode_instances(self, parts: Sequence[bytes], service: str) -> Steps[list[Instance]]:
        instances = []
        bytes_since_yield = 0
        for part in parts:
            instances.append(to_imported_instance(part, self._peer, service))
            bytes_since_yield += len(part)
            if bytes_since_yield > DECODED_BYTES_PER_STEP:
                bytes_since_yield = 0
                yield
        return instances

    async def _measure_imported_services(self) -> dict[str, tuple[int, int]]:
        """Return the sizes of the imported services, including those imported by earlier streams.

        Otherwise a peer could exceed its limits by reconnecting.
        """

        def measure(rows: Sequence[ServiceRow]) -> Steps[dict[str, tuple[int, int]]]:
            sizes: dict[str, tuple[int, int]] = {}
            for number, row in enumerate(rows):
                node = self._store.tables.imported_nodes.get(peer_key(self._peer, row.node))
                count, length = sizes.get(row.service.service.lower(), (0, 0))
                length += len(INSTANCE.encode(CheckServiceNode(node=node, service=row.service)))
                sizes[row.service.service.lower()] = count + 1, length
                if number % WRITES_PER_BATCH == 0:
                    yield
            return sizes

        if self._service_sizes is None:
            self._service_sizes = await run_paced(measure(self._stored_services()))
        return self._service_sizes

    async def _list(self, names: tuple[str, ...]) -> None:
        if len(names) > SERVICES_MAX or any(len(name) > TEXT_CHARACTERS_MAX for name in names):
            raise StreamError(f"the peer lists more than {SERVICES_MAX} services, or a service name that is too long")
        exported_names = {name.lower() + suffix for name in names for suffix in ("", SIDECAR_SUFFIX)}
        await self._delete_instances(
            [row for row in self._stored_services() if row.service.service.lower() not in exported_names]
        )
        # Check all nodes, because a leader can fail between deleting a node's last service and deleting the node.
        await self._delete_empty_nodes(self._stored_nodes())
        if self._service_sizes is not None:
            self._service_sizes = {name: size for name, size in self._service_sizes.items() if name in exported_names}
        self._oversize_problems = {
            name: problem for name, problem in self._oversize_problems.items() if name in exported_names
        }
        self.exported_names = names

    async def _import_bundle(self, payload: bytes) -> None:
        bundle = replace(TRUST_BUNDLE.decode(payload), peer_name=self._peer, partition="")
        if problem := roots_problem(bundle.root_pems or ()):
            raise StreamError(f"the peer sent an invalid trust bundle: {problem}")
        if len(bundle.trust_domain) + len(bundle.exported_partition) > TEXT_CHARACTERS_MAX:
            raise StreamError("the peer sent a trust bundle whose name is too long")
        peering = self._rows.find_by_id(self._id)
        roots = tuple(pem.removesuffix("\n") + "\n" for pem in bundle.root_pems or ())
        own_bundle = own_trust_bundle(self._store)
        if own_bundle is not None and own_bundle.trust_domain == bundle.trust_domain.lower():
            # compat: Consul stores it. Proxies would then accept the peer's certificates as those of local services.
            await self._set_roots(roots)
        elif peering is not None and (bundle != self._rows.bundle(self._peer) or roots != peering.peer_ca_pems):
            await self._throttle(WRITES_PER_BATCH)
            await self._rows.put_bundle(bundle)

    async def _set_roots(self, roots: tuple[str, ...]) -> None:
        """Replace only the roots by which a dialer verifies the peer's servers."""
        await self._throttle(WRITES_PER_BATCH)
        peering = self._rows.find_by_id(self._id)
        if peering is not None and peering.dial_addresses and not peering.has_ended and roots != peering.peer_ca_pems:
            await self._rows.put(replace(peering, peer_ca_pems=roots))

    async def _import_addresses(self, addresses: tuple[str, ...]) -> None:
        if len(addresses) > ADDRESSES_MAX or any(map(address_problem, addresses)):
            raise StreamError(f"the peer sent an invalid server address, or more than {ADDRESSES_MAX} addresses")
        await self._throttle(WRITES_PER_BATCH)
        peering = self._rows.find_by_id(self._id)
        if peering is not None and addresses and set(addresses) != set(peering.peer_server_addresses or ()):
            await self._rows.put(replace(peering, peer_server_addresses=addresses))

    def _stored_services(self) -> list[ServiceRow]:
        return self._store.tables.imported_services.scan(peer_key(self._peer, ""))

    def _stored_nodes(self) -> list[str]:
        return [node.node for node in self._store.tables.imported_nodes.scan(peer_key(self._peer, ""))]

    async def _delete_instances(self, rows: Iterable[ServiceRow]) -> None:
        await self._write(
            DeregisterRequest(node=row.node, service_id=row.service.id, peer_name=self._peer) for row in rows
        )

    async def _delete_empty_nodes(self, names: Iterable[str]) -> None:
        services = self._store.tables.imported_services
        empty_nodes = [name for name in sorted(names) if not services.has_prefix(peer_key(self._peer, name, ""))]
        await self._write(DeregisterRequest(node=name, peer_name=self._peer) for name in empty_nodes)

    async def _write(self, commands: Iterable[Command]) -> None:
        """Propose commands in order, one batch at a time, so that local writes never wait behind a long queue."""
        remaining_commands = iter(commands)
        while batch := list(islice(remaining_commands, WRITES_PER_BATCH)):
            await self._throttle(len(batch))
            await run_all([self._propose(command) for command in batch])

    async def _propose(self, command: Command) -> None:
        if isinstance(command, RegisterRequest):
            await propose(self._raft, CommandType.REGISTER, drop_unsupported_fields(command, self._version_gate))
        else:
            await propose(self._raft, CommandType.DEREGISTER, command)

    async def _throttle(self, writes: int) -> None:
        self._write_limit.spend(writes, self._clock.monotonic())
        if self._write_limit.is_overdrawn:
            await sleep(self._write_limit.wait_s())
