"""The agent's local state: its services and checks, and whether each is in sync with the catalog.

This module uses no clock and performs no I/O. A local change marks an entry as out of sync. `compare` marks the entries
that differ from the servers' catalog, and `plan` returns the registrations that would update it. The caller sends them
and reports back.

A removed entry is kept, marked as deleted, until the servers have confirmed its removal.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from pyconsul_agent.acl.own_tokens import OwnTokens
from pyconsul_agent.primitives.record import MutableRecord, Record, field, replace
from pyconsul_agent.structs.base import is_identical
from pyconsul_agent.structs.catalog import ConnectProxyConfig, Node, NodeService, ServiceAddress
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.node_operations import MAINTENANCE_TYPE
from pyconsul_agent.structs.requests import DeregisterRequest, RegisterRequest
from pyconsul_agent.structs.virtual_ip import virtual_ips_of, without_virtual_ips

SERVER_SERVICE = "consul"
SERF_CHECK = "serfHealth"
"""The IDs of the service and the check that the leader manages. An agent never removes them."""


class NodeInfo(Record):
    """The details that this node registers in the catalog."""

    name: str
    id: str
    address: str
    datacenter: str
    tagged_addresses: Mapping[str, str]
    meta: Mapping[str, str]


class ServiceEntry(MutableRecord):
    """A local service. `from_config` entries are not persisted.

    With `EnableTagOverride`, it uses the catalog's tags until it is registered with tags that differ from
    `defined_tags`.
    """

    service: NodeService
    token: str = field(default="", repr=False)
    in_sync: bool = False
    deleted: bool = False
    from_config: bool = False
    defined_tags: tuple[str, ...] = ()
    """The tags in the service's definition."""
    has_new_tags: bool = False
    """Whether the local tags must overwrite those in the catalog."""
    refused: bool = False
    """Whether the service is marked in sync only because the servers denied it. Registering it again resends it."""
    virtual_ips: Mapping[str, ServiceAddress] | None = None
    """The tagged addresses that the servers had added at the last full sync. They are shown, but never sent back."""

    @property
    def follows_tags(self) -> bool:
        """Whether the catalog may have different tags that must be preserved."""
        return self.service.enable_tag_override and not self.deleted and not self.has_new_tags


class CheckEntry(MutableRecord):
    """A local check. `deferred` is set while an output-only change waits for its timer."""

    check: HealthCheck
    token: str = field(default="", repr=False)
    in_sync: bool = False
    deleted: bool = False
    from_config: bool = False
    deferred: bool = False
    critical_since: float | None = None
    is_updated: bool = False
    """Whether the check has changed since its registration."""
    has_result: bool = False
    refused: bool = False


class SyncRequest(Record):
    """One request to the servers, and the entries that it syncs."""

    request: RegisterRequest | DeregisterRequest
    node: bool = False
    services: tuple[str, ...] = ()
    checks: tuple[str, ...] = ()
    adds_check: bool = False
    """Whether this write registers a single check, such as that of maintenance, instead of updating it."""

    @property
    def is_deregistration(self) -> bool:
        """Whether this write is a deregistration."""
        return isinstance(self.request, DeregisterRequest)


class LocalState:
    """This node's services and checks. `on_change` is called whenever an entry becomes out of sync."""

    def __init__(
        self,
        node: NodeInfo,
        *,
        on_change: Callable[[], None],
        discard_output: bool = False,
        tokens: OwnTokens | None = None,
    ) -> None:
        self.node = node
        self.services: dict[str, ServiceEntry] = {}
        self.checks: dict[str, CheckEntry] = {}
        self.node_in_sync = False
        self._has_compared_catalog = False
        self._on_change = on_change
        self._discard_output = discard_output
        self._tokens = tokens or OwnTokens()
        self.on_services_synced: Callable[[], None] = lambda: None
        """Called when the catalog has confirmed services, by a write or a comparison."""
        self._watchers: list[Callable[[str], None]] = []

    # --- reading ----------------------------------------------------------------------------------------------

    def live_services(self) -> dict[str, NodeService]:
        """Return the services that are not marked for removal, by ID."""
        return {key: entry.service for key, entry in self.services.items() if not entry.deleted}

    def live_checks(self) -> dict[str, HealthCheck]:
        """Return the checks that are not marked for removal, by ID."""
        return {key: entry.check for key, entry in self.checks.items() if not entry.deleted}

    def service(self, identity: str) -> NodeService | None:
        """Return a service, or None if it is unknown or marked for removal."""
        entry = self.services.get(identity)
        return None if entry is None or entry.deleted else entry.service

    def with_virtual_ips(self, service: NodeService) -> NodeService:
        """Return a local service with the virtual IPs that the catalog has for it."""
        entry = self.services.get(service.id)
        if entry is None or not entry.virtual_ips:
            return service
        return replace(service, tagged_addresses={**(service.tagged_addresses or {}), **entry.virtual_ips})

    def check(self, identity: str) -> HealthCheck | None:
        """Return a check, or None if it is unknown or marked for removal."""
        entry = self.checks.get(identity)
        return None if entry is None or entry.deleted else entry.check

    def checks_of(self, service_id: str) -> list[HealthCheck]:
        """Return the checks of a service that are not marked for removal."""
        entries = self.checks.values()
        return [entry.check for entry in entries if entry.check.service_id == service_id and not entry.deleted]

    def watch(self, notify: Callable[[str], None]) -> None:
        """Call `notify(service_id)` whenever a service or one of its checks changes ("" for node checks)."""
        self._watchers.append(notify)

    def unwatch(self, notify: Callable[[str], None]) -> None:
        """Remove a callback that was added with `watch`."""
        self._watchers.remove(notify)

    def _notify(self, service_id: str) -> None:
        for notify in tuple(self._watchers):
            notify(service_id)
        self._on_change()

    # --- changing ---------------------------------------------------------------------------------------------

    def add_service(
        self, service: NodeService, token: str = "", *, from_config: bool = False, has_new_tags: bool = False
    ) -> None:
        """Add or replace a service. `has_new_tags` says that an unknown one cannot have been overridden yet."""
        old_entry = self.services.get(service.id)
        tags = tuple(service.tags or ())
        if old_entry is None:
            # A service that is present at startup existed before the restart, so the catalog's tags may be newer.
            has_new_tags = has_new_tags or self._has_compared_catalog
        else:
            has_new_tags = old_entry.deleted or old_entry.has_new_tags or old_entry.defined_tags != tags
        entry = self.services[service.id] = ServiceEntry(
            service, token, from_config=from_config, defined_tags=tags, has_new_tags=has_new_tags
        )
        # With tag override, the catalog's tags must be read again.
        if old_entry is not None and not service.enable_tag_override:
            entry.in_sync = _is_in_catalog(old_entry, entry) and is_identical(old_entry.service, service)
        self._notify(service.id)

    def prefer_local_tags(self) -> None:
        """Let the local tags overwrite the catalog's, which a restore has made older."""
        for entry in self.services.values():
            entry.has_new_tags = True

    def set_proxy(self, identity: str, proxy: ConnectProxyConfig) -> None:
        """Replace the proxy settings of a live service. Watchers are notified even if nothing changed."""
        entry = self.services.get(identity)
        if entry is None or entry.deleted:
            return
        if not is_identical(entry.service.proxy, proxy):
            entry.service = replace(entry.service, proxy=proxy)
            entry.in_sync = False
        self._notify(identity)

    def remove_service(self, identity: str) -> bool:
        """Mark a service and its checks for removal. Return False if the service does not exist."""
        entry = self.services.get(identity)
        if entry is None or entry.deleted:
            return False
        for check_id, check in self.checks.items():
            if check.check.service_id == identity and not check.deleted:
                self._mark_check_deleted(check_id)
        entry.deleted = True
        entry.in_sync = False
        self._notify(identity)
        return True

    def add_check(self, check: HealthCheck, token: str = "", *, from_config: bool = False, now: float = 0.0) -> None:
        """Add or replace a check, filling in the node name and its service's name and tags.

        Raises ValueError if the check refers to an unknown service.
        """
        check = replace(check, node=self.node.name)
        if check.service_id:
            service = self.service(check.service_id)
            if service is None:
                raise ValueError(f'Check ID "{check.check_id}" refers to non-existent service ID "{check.service_id}"')
            check = replace(check, service_name=service.service, service_tags=service.tags)
        if self._discard_output:
            check = replace(check, output="")
        entry = CheckEntry(check, token, from_config=from_config)
        entry.critical_since = now if check.status == "critical" else None
        old_entry = self.checks.get(check.check_id)
        self.checks[check.check_id] = entry
        entry.has_result = old_entry is not None and not old_entry.deleted and old_entry.has_result
        entry.in_sync = (
            old_entry is not None
            and not old_entry.deferred
            and _is_in_catalog(old_entry, entry)
            and old_entry.check == check
        )
        self._notify(check.service_id)

    def remove_check(self, identity: str) -> bool:
        """Mark a check for removal. Return False if the check does not exist."""
        entry = self.checks.get(identity)
        if entry is None or entry.deleted:
            return False
        self._mark_check_deleted(identity)
        self._notify(entry.check.service_id)
        return True

    def _mark_check_deleted(self, identity: str) -> None:
        entry = self.checks[identity]
        entry.deleted = True
        entry.in_sync = False
        entry.deferred = False

    def note_result(self, identity: str, status: str) -> bool:
        """Return whether a result changes a check's status, or is the first to confirm that a new check is failing."""
        entry = self.checks[identity]
        is_first_failure = not entry.has_result and status != "passing"
        entry.has_result = True
        return is_first_failure or entry.check.status != status

    def update_check(self, identity: str, status: str, output: str, now: float, *, defer_output: bool) -> bool:
        """Record a check's result. Return True if only the output changed and the caller should start a timer."""
        entry = self.checks.get(identity)
        if entry is None or entry.deleted:
            return False
        if self._discard_output:
            output = ""
        if status == "critical":
            if entry.critical_since is None:
                entry.critical_since = now
        else:
            entry.critical_since = None
        if entry.check.status == status and entry.check.output == output:
            return False
        same_status = entry.check.status == status
        entry.check = replace(entry.check, status=status, output=output)
        entry.is_updated = True
        if same_status and defer_output:
            if entry.deferred:
                return False
            entry.deferred = True
            return True
        entry.in_sync = False
        self._notify(entry.check.service_id)
        return False

    def resend_check(self, identity: str) -> None:
        """Mark a check as out of sync, so that a refused write is tried again before the next full sync."""
        self.checks[identity].in_sync = False
        self._on_change()

    def runtime_service_ids(self) -> set[str]:
        """Return the IDs of the services that did not come from the configuration."""
        return {key for key, entry in self.services.items() if not entry.deleted and not entry.from_config}

    def entries(self) -> tuple[dict[str, ServiceEntry], dict[str, CheckEntry]]:
        """Return copies of all services and checks that are not marked for removal."""
        services = {key: replace(entry) for key, entry in self.services.items() if not entry.deleted}
        return services, {key: replace(entry) for key, entry in self.checks.items() if not entry.deleted}

    def carry_over(self, services: Mapping[str, ServiceEntry], checks: Mapping[str, CheckEntry]) -> None:
        """Restore the entries' bookkeeping after a reload. Unchanged entries are in sync if they were before."""
        for identity, old_service in services.items():
            entry = self.services.get(identity)
            if entry is not None and not entry.deleted:
                is_same = entry.token == old_service.token and same_service(entry.service, old_service.service)
                entry.in_sync = old_service.in_sync and is_same
                entry.has_new_tags = old_service.has_new_tags or old_service.defined_tags != entry.defined_tags
        for identity, old_check in checks.items():
            check = self.checks.get(identity)
            if check is None or check.deleted:
                continue
            if check.check.status == old_check.check.status:
                check.critical_since = old_check.critical_since
            check.has_result = old_check.has_result
            # The timer of a deferred output is gone, so that output must be sent now.
            was_in_sync = old_check.in_sync and not old_check.deferred and check.token == old_check.token
            check.in_sync = was_in_sync and same_check(check.check, old_check.check, ignore_output=False)
            self._notify(check.check.service_id)

    def set_meta(self, meta: Mapping[str, str]) -> None:
        """Replace the node's metadata."""
        if dict(meta) != dict(self.node.meta):
            self.node = replace(self.node, meta=meta)
            self.node_in_sync = False
            self._on_change()

    def set_discard_output(self, discard: bool) -> None:
        """Set whether check output is discarded from now on."""
        self._discard_output = discard

    def secret_of(self, own_secret: str, *, from_config: bool) -> str:
        """Return the secret to register an entry with: its `own_secret` if set, otherwise the agent's fallback."""
        return own_secret or (self._tokens.registration if from_config else self._tokens.default)

    def end_deferral(self, identity: str) -> None:
        """Mark a check's deferred output for syncing, because its timer has fired."""
        entry = self.checks.get(identity)
        if entry is None or not entry.deferred:
            return
        entry.deferred = False
        if entry.in_sync and not entry.deleted:
            entry.in_sync = False
            self._on_change()

    def critical_too_long(self, limits: Mapping[str, float], now: float) -> list[str]:
        """Return the IDs of services with a check that has been critical beyond its limit (check ID -> seconds)."""
        service_ids = []
        for check_id, limit in limits.items():
            entry = self.checks.get(check_id)
            if entry is None or entry.deleted or entry.critical_since is None or not entry.check.service_id:
                continue
            if now - entry.critical_since > limit and entry.check.service_id not in service_ids:
                service_ids.append(entry.check.service_id)
        return service_ids

    # --- against the catalog ----------------------------------------------------------------------------------

    def compare(self, node: Node | None, services: Sequence[NodeService], checks: Sequence[HealthCheck]) -> None:
        """Mark the entries that differ from the servers' view of this node as out of sync."""
        self._has_compared_catalog = True
        self.node_in_sync = node is not None and (
            node.id == self.node.id
            and dict(node.tagged_addresses or {}) == dict(self.node.tagged_addresses)
            and dict(node.meta or {}) == dict(self.node.meta)
        )
        self._compare_services({service.id: service for service in services})
        self._compare_checks({check.check_id: check for check in checks})
        self.on_services_synced()

    def _compare_services(self, remote: dict[str, NodeService]) -> None:
        for identity, entry in self.services.items():
            if identity not in remote and not entry.deleted:
                entry.in_sync = False
        for identity, remote_service in remote.items():
            local_entry = self.services.get(identity)
            if local_entry is None:
                if identity != SERVER_SERVICE:
                    self.services[identity] = ServiceEntry(remote_service, deleted=True)
                continue
            if local_entry.deleted:
                continue
            if local_entry.follows_tags and local_entry.service.tags != remote_service.tags:
                local_entry.service = replace(local_entry.service, tags=remote_service.tags)
            local_entry.in_sync = same_service(
                local_entry.service, without_virtual_ips(remote_service, local_entry.service)
            )
            local_entry.virtual_ips = virtual_ips_of(remote_service) or None
            local_entry.has_new_tags = local_entry.has_new_tags and not local_entry.in_sync

    def _compare_checks(self, remote: dict[str, HealthCheck]) -> None:
        for identity, entry in self.checks.items():
            if identity not in remote and not entry.deleted:
                entry.in_sync = False
        for identity, remote_check in remote.items():
            local_entry = self.checks.get(identity)
            if local_entry is None:
                if identity != SERF_CHECK:
                    self.checks[identity] = CheckEntry(remote_check, deleted=True)
                continue
            if local_entry.deleted:
                continue
            local_entry.in_sync = same_check(local_entry.check, remote_check, ignore_output=local_entry.deferred)

    @property
    def must_compare(self) -> bool:
        """Whether `compare` must run before `plan`, so that tags that exist only in the catalog are not lost."""
        return any(entry.follows_tags and not entry.in_sync for entry in self.services.values())

    def plan(self) -> list[SyncRequest]:
        """Return the requests that would bring the catalog in sync, starting with the node."""
        writes: list[SyncRequest] = []
        if not self.node_in_sync:
            writes.append(SyncRequest(self._register_request(self._tokens.agent), node=True))
        planned_check_ids: set[str] = set()
        for identity, entry in self.services.items():
            if entry.deleted:
                writes.append(self._removal_sync_request(entry, service_id=identity))
            elif not entry.in_sync:
                service_checks = self._unsynced_checks_of(identity, entry.token)
                planned_check_ids.update(check.check_id for check in service_checks)
                writes.append(self._service_sync_request(entry, service_checks))
        for identity, check_entry in self.checks.items():
            if check_entry.deleted:
                service = self.services.get(check_entry.check.service_id)
                if service is None or not service.deleted:
                    writes.append(self._removal_sync_request(check_entry, check_id=identity))
            elif not check_entry.in_sync and identity not in planned_check_ids:
                writes.append(self._check_sync_request(identity, check_entry))
        return writes

    def _unsynced_checks_of(self, service_id: str, token: str) -> list[HealthCheck]:
        return [
            entry.check
            for entry in self.checks.values()
            if entry.check.service_id == service_id and not entry.deleted and not entry.in_sync
            if entry.token == token or _borrows_token(entry)
        ]

    def _secret_of_check(self, entry: CheckEntry) -> str:
        if not _borrows_token(entry):
            return self.secret_of(entry.token, from_config=entry.from_config)
        service = self.services.get(entry.check.service_id)
        return self._tokens.agent if service is None else self.secret_of(service.token, from_config=service.from_config)

    def _register_request(self, token: str) -> RegisterRequest:
        return RegisterRequest(
            datacenter=self.node.datacenter,
            id=self.node.id,
            node=self.node.name,
            address=self.node.address,
            tagged_addresses=dict(self.node.tagged_addresses),
            node_meta=dict(self.node.meta),
            token=token,
        )

    def _service_sync_request(self, entry: ServiceEntry, checks: list[HealthCheck]) -> SyncRequest:
        request = replace(
            self._register_request(self.secret_of(entry.token, from_config=entry.from_config)),
            service=entry.service,
            check=checks[0] if len(checks) == 1 else None,
            checks=tuple(checks) if len(checks) > 1 else None,
            skip_node_update=self.node_in_sync,
        )
        return SyncRequest(request, services=(entry.service.id,), checks=tuple(check.check_id for check in checks))

    def _check_sync_request(self, identity: str, entry: CheckEntry) -> SyncRequest:
        service = self.services.get(entry.check.service_id)
        if service is not None and (service.deleted or (service.in_sync and service.follows_tags)):
            service = None
        request = replace(
            self._register_request(self._secret_of_check(entry)),
            service=None if service is None else service.service,
            check=entry.check,
            skip_node_update=self.node_in_sync,
        )
        return SyncRequest(request, checks=(identity,), adds_check=not entry.is_updated)

    def _removal_sync_request(
        self, entry: ServiceEntry | CheckEntry, *, service_id: str = "", check_id: str = ""
    ) -> SyncRequest:
        request = DeregisterRequest(
            datacenter=self.node.datacenter,
            node=self.node.name,
            service_id=service_id,
            check_id=check_id,
            token=entry.token or self._tokens.agent,
        )
        services = (service_id,) if service_id else ()
        return SyncRequest(request, services=services, checks=(check_id,) if check_id else ())

    def mark_synced(self, write: SyncRequest) -> None:
        """Record that the servers accepted `write`. An entry that changed while it was in flight stays out of sync."""
        if write.is_deregistration:
            # Keep entries that were registered again while their removal was in flight.
            for identity in write.services:
                if (removed_entry := self.services.get(identity)) is not None and removed_entry.deleted:
                    del self.services[identity]
                for check_id in [k for k, e in self.checks.items() if e.deleted and e.check.service_id == identity]:
                    del self.checks[check_id]
            for identity in write.checks:
                if (removed_check := self.checks.get(identity)) is not None and removed_check.deleted:
                    del self.checks[identity]
            return
        self.node_in_sync = True
        request = write.request
        assert isinstance(request, RegisterRequest)
        for identity in write.services:
            entry = self.services.get(identity)
            if entry is not None and entry.service is request.service:
                entry.in_sync = True
                entry.has_new_tags = False
                self.on_services_synced()
        sent_checks = _checks_by_id(request)
        for identity in write.checks:
            check_entry = self.checks.get(identity)
            if check_entry is not None and check_entry.check is sent_checks.get(identity):
                check_entry.in_sync = True
                check_entry.deferred = False
            elif check_entry is not None and check_entry.deferred and identity in sent_checks:
                # Output that arrived while the write was in flight has its own timer.
                check_entry.in_sync = (
                    replace(check_entry.check, output=sent_checks[identity].output) == sent_checks[identity]
                )

    def accept_denial(self, write: SyncRequest) -> None:
        """Record that ACLs denied `write`, so that it is not retried until the next full sync.

        A service may be registered with a new token while the write with its old one is in flight. That denial says
        nothing about the new entry, so an entry that has changed in the meantime stays out of sync.
        """
        if write.node:
            self.node_in_sync = True
        for entry in self._unchanged_entries(write):
            entry.in_sync = entry.refused = True

    def _unchanged_entries(self, write: SyncRequest) -> list[ServiceEntry | CheckEntry]:
        services = [self.services[identity] for identity in write.services if identity in self.services]
        checks = [self.checks[identity] for identity in write.checks if identity in self.checks]
        if isinstance(write.request, RegisterRequest):
            sent_checks = _checks_by_id(write.request)
            services = [entry for entry in services if entry.service is write.request.service]
            checks = [entry for entry in checks if entry.check is sent_checks[entry.check.check_id]]
        entries: list[ServiceEntry | CheckEntry] = [*services, *checks]
        return [entry for entry in entries if entry.deleted == write.is_deregistration]


def _checks_by_id(request: RegisterRequest) -> dict[str, HealthCheck]:
    checks = (*(request.checks or ()), request.check)
    return {check.check_id: check for check in checks if check is not None}


def _is_in_catalog(old_entry: ServiceEntry | CheckEntry, entry: ServiceEntry | CheckEntry) -> bool:
    """Return whether `old_entry` is in the catalog under the same token, so that an equal `entry` needs no write."""
    was_synced = old_entry.in_sync and not old_entry.deleted and not old_entry.refused
    return was_synced and (old_entry.token, old_entry.from_config) == (entry.token, entry.from_config)


def same_service(local: NodeService, remote: NodeService) -> bool:
    """Compare two services for anti-entropy, ignoring indexes and treating nil as empty."""
    return _normalize_service(local) == _normalize_service(remote) and is_identical(local.proxy, remote.proxy)


def _normalize_service(service: NodeService) -> NodeService:
    return replace(
        service,
        tags=tuple(service.tags or ()),
        meta=dict(service.meta or {}),
        tagged_addresses=dict(service.tagged_addresses or {}),
        create_index=0,
        modify_index=0,
        locally_registered_as_sidecar=False,
    )


def same_check(local: HealthCheck, remote: HealthCheck, *, ignore_output: bool) -> bool:
    """Compare two checks for anti-entropy, ignoring type, interval, timeout and indexes."""
    return _normalize_check(local, ignore_output) == _normalize_check(remote, ignore_output)


def _normalize_check(check: HealthCheck, ignore_output: bool) -> HealthCheck:
    return replace(
        check,
        output="" if ignore_output else check.output,
        service_tags=tuple(check.service_tags or ()),
        type="",
        interval="",
        timeout="",
        exposed_port=0,
        create_index=0,
        modify_index=0,
    )


def _borrows_token(entry: CheckEntry) -> bool:
    """Return whether a check is written with its service's or node's token.

    A maintenance check created by a remote operator request has no token of its own.
    """
    return not entry.token and entry.check.type == MAINTENANCE_TYPE
