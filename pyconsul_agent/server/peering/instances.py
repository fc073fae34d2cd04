"""Converts service instances to and from the peering wire format, and builds the commands that store them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.endpoints.shared import node_id_problem
from pyconsul_agent.server.peering.stream import StreamError
from pyconsul_agent.state.keys import peer_key
from pyconsul_agent.state.registration import stored_form
from pyconsul_agent.state.schema import Tables
from pyconsul_agent.state.virtual_ip import lacks_address
from pyconsul_agent.structs.base import convert_struct, equal_ignoring_indexes
from pyconsul_agent.structs.catalog import ConnectProxyConfig, Node, NodeService, ServiceAddress, ServiceConnect
from pyconsul_agent.structs.health import CheckServiceNode, HealthCheck
from pyconsul_agent.structs.proxy_rules import CONNECT_PROXY
from pyconsul_agent.structs.requests import DeregisterRequest, RegisterRequest
from pyconsul_agent.structs.service_rules import META_RESERVED_PREFIX, meta_problem
from pyconsul_agent.structs.virtual_ip import VIRTUAL_TAG
from pyconsul_agent.wire.go.gotypes import quote
from pyconsul_agent.wire.subscribe import INSTANCE

INSTANCE_BYTES_MAX = 64 * 1024
"""The maximum size of an encoded instance. Both ends leave out a larger one, and keep the others up to date."""

Command = RegisterRequest | DeregisterRequest
Instance = tuple[Node, NodeService, HealthCheck | None]


def exported_form(row: CheckServiceNode) -> CheckServiceNode:
    """Convert an instance for export, replacing its checks with a single check that has no output.

    Only the synthetic sidecars from `gateways.exported_proxies` keep their mesh settings.
    """
    assert row.node is not None and row.service is not None
    service = replace(_without_virtual_ip(row.service), create_index=0, modify_index=0)
    if service.connect.peer_meta is None:
        service = replace(service, connect=ServiceConnect(), proxy=ConnectProxyConfig())
    check = _overall_check(row.node, service, row.checks)
    node = replace(row.node, create_index=0, modify_index=0)
    return CheckServiceNode(node=node, service=service, checks=None if check is None else (check,))


def without_oversized(encoded_instances: Sequence[bytes], service: str) -> tuple[list[bytes], str | None]:
    """Return the encoded instances that may cross a peering, and the problem to report if any may not."""
    instances = [data for data in encoded_instances if len(data) <= INSTANCE_BYTES_MAX]
    if len(instances) == len(encoded_instances):
        return instances, None
    counts = f"{len(encoded_instances) - len(instances)} of {len(encoded_instances)}"
    return (
        instances,
        f"instances of {quote(service)} that exceed {INSTANCE_BYTES_MAX >> 10} KiB are left out ({counts})",
    )


def to_imported_instance(data: bytes, peer: str, service_name: str) -> Instance:
    """Decode an instance received from a peer into rows that are scoped to that peer. Raises StreamError."""
    error_prefix = f"the peer sent an invalid instance of {quote(service_name)}"
    try:
        row = INSTANCE.decode(data)
    except DecodeError as error:
        raise StreamError(f"{error_prefix}: malformed data: {error}") from None
    node = row.node or Node()
    service = row.service or NodeService()
    names = (node.node, service.id, service.service)
    if not all(names) or "\0" in "".join(names) or service.service.lower() != service_name.lower():
        raise StreamError(f"{error_prefix}: the node name, service ID or service name is missing or invalid")
    if service.kind not in ("", CONNECT_PROXY):
        raise StreamError(f"{error_prefix}: a gateway cannot be imported")
    if problem := meta_problem(service.meta, allow_reserved=True):
        raise StreamError(f"{error_prefix}: invalid metadata: {problem[:200]}")
    # Consul servers cannot apply a node ID that is not a UUID, or a reserved key in an instance's metadata.
    node_id = "" if node_id_problem(node.id) else node.id.lower()
    meta = {key: value for key, value in (service.meta or {}).items() if not key.startswith(META_RESERVED_PREFIX)}
    # compat: Consul does not store the locality of a peer's node.
    node = replace(node, id=node_id, peer_name=peer, locality=None, create_index=0, modify_index=0)
    service = stored_form(replace(_without_virtual_ip(service), meta=meta or None, peer_name=peer))
    return node, replace(service, create_index=0, modify_index=0), _overall_check(node, service, row.checks)


def import_commands(tables: Tables, peer: str, services: Mapping[str, Sequence[Instance]]) -> Iterator[Command]:
    """Yield the commands that replace all instances of the given services. The caller must remove empty nodes.

    Registrations come first, so a watcher never sees a service without instances during the replacement.
    """
    instances = [instance for rows in services.values() for instance in rows]
    nodes = _with_unique_ids(node for node, _, _ in instances)
    yield from _release_node_ids(tables, peer, nodes.values())
    imported_keys = set()
    for node, service, check in instances:
        imported_keys.add(peer_key(peer, node.node, service.id))
        yield from _store(tables, nodes[node.node.lower()], service, check)
    for name in services:
        for row in tables.imported_services.lookup("name", peer_key(peer, name)):
            if peer_key(peer, row.node, row.service.id) not in imported_keys:
                yield DeregisterRequest(node=row.node, service_id=row.service.id, peer_name=peer)


def _with_unique_ids(nodes: Iterable[Node]) -> dict[str, Node]:
    """Return the newest version of each node, by name. If several nodes share an ID, only the newest keeps it."""
    by_name: dict[str, Node] = {}
    owners: dict[str, str] = {}
    for node in nodes:
        by_name[node.node.lower()] = node
        owners[node.id] = node.node.lower()
    return {name: node if owners[node.id] == name else replace(node, id="") for name, node in by_name.items()}


def _release_node_ids(tables: Tables, peer: str, nodes: Iterable[Node]) -> Iterator[RegisterRequest]:
    """Clear the ID of any stored node whose ID now arrives under a different name.

    Registering a known ID under a new name deletes the old node with all its services, but the peer sends its services
    one by one. Suppose that service A arrives with the new node name, and service B then arrives with the old one. The
    second rename would delete A's instance, which the peer never resends. Renames must therefore never reach the state
    machine.
    """
    for node in nodes:
        holder = tables.imported_nodes.first("id", peer_key(peer, node.id)) if node.id else None
        if holder is not None and holder.node.lower() != node.node.lower():
            yield _registration(replace(holder, id=""))


def _store(tables: Tables, node: Node, service: NodeService, check: HealthCheck | None) -> Iterator[Command]:
    peer = node.peer_name
    key = peer_key(peer, node.node, service.id)
    old_node = tables.imported_nodes.get(peer_key(peer, node.node))
    old_row = tables.imported_services.get(key)
    old_checks = {
        other_check.check_id: other_check for other_check in tables.imported_checks.lookup("node_service", key)
    }
    if check is not None:
        check = replace(check, node=node.node)
    old_check = None if check is None else old_checks.pop(check.check_id, None)
    if old_row is not None and lacks_address(tables, old_row.service):
        # Consul skips a registration that equals the stored one. Every server replaces this tag's empty address.
        service = replace(service, tagged_addresses={**(service.tagged_addresses or {}), VIRTUAL_TAG: ServiceAddress()})
    is_unchanged = (
        old_node is not None
        and old_row is not None
        and equal_ignoring_indexes(old_node, node)
        and equal_ignoring_indexes(_without_virtual_ip(old_row.service), service)
        and (check is None or (old_check is not None and old_check.status == check.status))
    )
    if not is_unchanged:  # in one command, so that the instance never appears without its check
        yield replace(_registration(node), service=service, checks=None if check is None else (check,))
    for check_id in old_checks:
        yield DeregisterRequest(node=node.node, check_id=check_id, peer_name=peer)


def _registration(node: Node) -> RegisterRequest:
    return convert_struct(node, RegisterRequest, node_meta=node.meta, create_index=0, modify_index=0)


def _overall_check(node: Node, service: NodeService, checks: Sequence[HealthCheck] | None) -> HealthCheck | None:
    """Combine an instance's checks into one check with the worst status.

    compat: Consul sends the status `maintenance`, which its own DNS treats as healthy. pyconsul uses `critical`.
    """
    if not checks:
        return None
    statuses = {check.status for check in checks}
    status = "passing"
    if statuses - {"passing", "warning"}:
        status = "critical"
    elif "warning" in statuses:
        status = "warning"
    return HealthCheck(
        node=node.node,
        check_id=f"{service.id}:overall-check",
        name="overall-check",
        status=status,
        service_id=service.id,
        service_name=service.service,
        peer_name=service.peer_name,
    )


def _without_virtual_ip(service: NodeService) -> NodeService:
    """Return the service without its virtual IP, because each cluster assigns its own."""
    tagged_addresses = {tag: address for tag, address in (service.tagged_addresses or {}).items() if tag != VIRTUAL_TAG}
    return replace(service, tagged_addresses=tagged_addresses or None)
