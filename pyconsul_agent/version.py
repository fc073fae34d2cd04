"""Version numbers, the differences between releases of Consul, and the gate for features that a server lacks."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, fields, replace
from functools import lru_cache
from typing import Any, Protocol

VERSION = "0.4.0"
"""This project's release."""

CONSUL_VERSION = "1.10.11"
"""The reference version, told to peers and users unless `present_version` names another."""

CONSUL_REVISION = ""
"""The revision part of the `build` tag (`1.10.11:<revision>`); ours has none."""

PROTOCOL_VERSION_MIN = 2
PROTOCOL_VERSION = 2
PROTOCOL_VERSION_MAX = 3
"""Consul protocol versions (`vsn_min`, `vsn`, `vsn_max` tags)."""

ENVOY_VERSIONS = ("1.40.2", "1.36.4")
"""The releases of Envoy that conformance/mesh has passed with, the newest first."""
ENVOY_VERSION_MIN = (1, 25)
"""Older ones would reject some of what they are sent, or ignore it: the check of a peer's name too."""

PRESENT_VERSION_VARIABLE = "PYCONSUL_PRESENT_VERSION"


def _since(*release: int) -> bool:
    """A contradiction: it changes the answer to a request that the reference version serves."""
    return field(default=False, metadata={"since": release})


def _except_in_1_22(*release: int) -> bool:
    """Like `_since`, but off under `present_version` 1.22, whose responses must stay as earlier releases gave them."""
    return field(default=False, metadata={"since": release, "except_in_1_22": True})


def _added(*release: int) -> bool:
    """An addition: the reference version refuses the request or ignores the parameter. It is on by default."""
    return field(default=False, metadata={"since": release, "added": True})


def _stored(*release: int, ability: str = "") -> bool:
    """An addition that earlier servers would apply differently. Ask `VersionGate.refusal` before writing it.

    With `ability`, earlier releases of pyconsul lack it too, and a server that has it announces that name in gossip.
    """
    return field(default=False, metadata={"since": release, "added": True, "stored": True, "ability": ability})


@dataclass(frozen=True, slots=True)
class Presented:
    """The version of Consul that an agent presents, and the table of differences between versions.

    A row is a difference from the reference version, with the release of Consul that introduced it. Code asks for a
    row and never compares versions. A route that the reference version does not have needs no row.
    """

    version: str = CONSUL_VERSION
    is_default: bool = False
    """No version was chosen: the reference version with every addition."""

    unknown_id_is_404: bool = _since(1, 11)
    """Naming a check or service that the agent does not have is answered with 404."""
    dns_answers_in_asked_domain: bool = _since(1, 11)
    """Names in answers are under `alt_domain` if the question is."""
    dns_typed_addresses: bool = _since(1, 11)
    """An address spelled under `addr` is in the additional section if another type is asked for."""
    config_delete_cas: bool = _stored(1, 11)
    """Deleting a config entry takes `?cas=`."""
    later_commands: bool = _since(1, 11)
    """Consul's servers of such a release write kinds and fields that ours do not know."""
    failover_targets: bool = _stored(1, 13)
    """Prepared queries have `Failover.Targets`."""
    virtual_ips: bool = _since(1, 11, 2)
    """Leaders with Connect switch virtual IPs on, once every server has them."""
    node_indexes: bool = _since(1, 13)
    """The services of a node have an index of their own, which leaders switch on once every server has it."""
    peer_parameter: bool = _added(1, 13)
    """`?peer=` asks for the rows of a cluster peer, and servers can apply the commands of peering."""
    dns_later_names: bool = _added(1, 15)
    """`_<query>._tcp.query`, `<service>.virtual` and `<datacenter>.dc` are understood."""
    filters_service_names: bool = _added(1, 14)
    """Servers apply `filter` to `/v1/catalog/services`."""
    separate_grpc_tls: bool = _since(1, 14)
    """`ports.grpc` stays in clear beside HTTPS, and `xDS` of `/v1/agent/self` names the ports."""
    get_or_empty: bool = _stored(1, 14)
    """Servers take the verb `get-or-empty` in transactions."""
    filtered_header: bool = _since(1, 11)
    """`X-Consul-Results-Filtered-By-ACLs` tells a caller with a token that results were left out."""
    initial_management_name: bool = _since(1, 11)
    """The token of `acl.tokens.initial_management` is described by that name instead of `Master Token`."""
    missing_policy_404: bool = _since(1, 15)
    """Reading or deleting a policy, role, binding rule or auth method that does not exist is 404, with a text."""
    names_permissions: bool = _since(1, 12)
    """A refusal names the token and the permission that it lacks."""
    long_token_lifetime: bool = _added(1, 11)
    """A token may live longer than 24 hours."""
    policy_name_slash: bool = _added(1, 16, 1)
    """The name of a policy may have one slash."""
    connect_by_default: bool = _since(1, 14)
    """`connect.enabled` is true unless it is set."""
    keyring_at_clients: bool = _added(1, 11)
    """A client agent forwards keyring operations."""
    force_leave_wan: bool = _added(1, 11)
    """`force-leave` takes `?wan`."""
    partition_parameter: bool = _added(1, 11)
    """`?partition=` and `?sameness-group=` are understood, and so refused."""
    upstreams_inherit_gateway: bool = _since(1, 15)
    """An upstream without a mode for mesh gateways gets that of its proxy."""
    defaults_without_id: bool = _since(1, 16, 4)
    """A proxy without `DestinationServiceID` gets central configuration; perhaps in earlier releases too."""
    service_check_timing: bool = _since(1, 16, 4)
    """The checks in a service's definition show `Interval` and `Timeout`; perhaps in earlier releases too."""
    narrowed_identities: bool = _since(1, 16, 4)
    """A service identity that is given with and without datacenters has only those; perhaps in earlier releases too."""
    strict_txn_size: bool = _since(1, 16, 4)
    """The limit of a transaction's body leaves no room for base64. So in 1.10.11 too, where we are more generous."""
    undated_ui: bool = _since(1, 16, 4)
    """The built-in web interface has no `Last-Modified`; perhaps in earlier releases too."""
    servers_cache_roots: bool = _since(1, 14)
    """A server with Connect has the CA's roots in its agent's cache from the start."""
    read_only_policy: bool = _since(1, 16, 1)
    """Leaders create the ACL policy `builtin/global-read-only`, and the built-in rules name `mesh` and `peering`."""

    later_entries: bool = _stored(1, 16)
    """Config entries have the kinds and fields of 1.16, and proxies `AccessLogs` and upstreams at a peer."""
    manual_ips: bool = _stored(1, 16)
    """A service with a virtual IP can be given further addresses."""
    case_insensitive_routes: bool = _stored(1, 18)
    """The HTTP match of a service router has `CaseInsensitive`."""
    later_mesh_fields: bool = _stored(1, 20, 1, ability="meshfields")
    """`Contains`, `IgnoreCase`, `RequestNormalization`, `ValidateClusters` and `DisableAutoHostRewrite` exist."""
    gateway_filters: bool = _stored(1, 17, ability="meshfields")
    """HTTP routes have `RetryFilter`, `TimeoutFilter` and `ResponseFilters`."""
    file_system_certificates: bool = _stored(1, 19, ability="meshfields")
    """The kind `file-system-certificate` exists, and listeners of API gateways may name it."""
    gateway_limits: bool = _stored(1, 22)
    """API gateways and HTTP routes have limits, as in today's Go client; perhaps only from a later release on."""
    unset_gateway_keys: bool = _added(1, 17)
    """API gateways and their routes may have the keys of releases after 1.16, as long as they are not set."""
    server_token: bool = _since(1, 14)
    """Servers of such a release wait for the leader to store a management token for them."""
    entry_filter: bool = _added(1, 15)
    """`filter` applies to the list of `service-defaults`, and is refused for other kinds."""

    long_transactions: bool = _added(1, 14)
    """A transaction may have 128 operations instead of 64."""
    raft_last_index: bool = _since(1, 16)
    """Each server in the raft configuration has its `LastIndex`."""
    operator_usage: bool = _added(1, 15)
    """`/v1/operator/usage` exists."""
    long_parameter_names: bool = _added(1, 16)
    """`?datacenter=` means `?dc=`."""
    watch_filter: bool = _added(1, 16, 1)
    """The command `watch` takes `-filter` when it asks this agent."""
    locality: bool = _stored(1, 16)
    """Nodes and services have a `Locality`."""
    check_definitions: bool = _stored(1, 16, 4)
    """Checks in the catalog have `UDP`, `OSService`, `TCPUseTLS` and `H2PingUseTLS`; some came in earlier releases."""
    complete_empty_answers: bool = _since(1, 16, 4)
    """No services behind a gateway are `[]`, and Prometheus switched off is 200; perhaps in earlier releases too."""
    coordinate_404_index: bool = _since(1, 20)
    """The 404 of a coordinate has an index. 1.20 is the earliest release that is known to answer so."""
    session_checks: bool = _stored(1, 21)
    """A check of type `session` follows the sessions that its `Definition.SessionName` names."""
    named_ports: bool = _stored(1, 22)
    """Services have `Ports`, and DNS has `<port>.port`."""
    validates_keys: bool = _since(1, 22)
    """`disable_kv_key_validation` is false unless it is set."""

    # Errors and validation, as recorded from 1.16.4. Some of these came before 1.13.
    no_bad_request_prefix: bool = _since(1, 13)
    """The text of a 400 does not start with `Bad request: `."""
    body_limit_links_config_files: bool = _since(1, 13)
    """The 413 for a large body links to `config/config-files` instead of `options.html`."""
    explains_unknown_paths: bool = _since(1, 13)
    """The 404 for an unknown path has a text, and `/` has another text if the UI is off."""
    disabled_profiles_404: bool = _since(1, 13)
    """`/debug/pprof` responds with 404 instead of 401 while profiles are off."""
    cli_shows_key_error_reason: bool = _since(1, 13)
    """A command that fails to read keys prints the agent's reason, not only the status."""
    reworded_acl_errors: bool = _since(1, 13)
    """Errors about invalid tokens, policy names, identities and logouts are worded differently."""
    unknown_token_is_error: bool = _since(1, 13)
    """Reading or cloning a missing or expired token fails with a text that says so."""
    logout_without_token_401: bool = _since(1, 13)
    """A logout without a token gets 401 instead of 403."""
    token_list_takes_one_filter: bool = _since(1, 13)
    """Listing tokens with more than one filter gets 500."""
    names_missing_bootstrap: bool = _since(1, 13)
    """Before ACLs are bootstrapped, the error for an unknown token says so."""
    reworded_registration_errors: bool = _since(1, 13)
    """Errors about invalid or unknown services, proxies and checks are worded differently."""
    plain_sidecar_port_error: bool = _since(1, 13)
    """The error for a sidecar without a free port has no `Invalid SidecarService` prefix."""
    native_service_needs_port: bool = _since(1, 13)
    """A new Connect-native service must have a port or a socket path."""
    rejects_negative_failures: bool = _since(1, 13)
    """A check with a negative `FailuresBeforeCritical` is rejected."""
    validates_checks_without_acls: bool = _since(1, 13)
    """The node and service of a registration's checks are validated even if ACLs are off."""
    check_service_id_is_case_sensitive: bool = _since(1, 13)
    """A registration's check must spell `ServiceID` in the same case as the instance."""
    plain_text_health_404: bool = _since(1, 13)
    """With `format=text`, the 404 for the health of an unknown local service is text, not JSON."""
    authorize_reason_names_acls: bool = _since(1, 13)
    """`/v1/agent/connect/authorize` names ACLs as the reason for a default, even if they are off."""
    forwarded_unknown_intention_500: bool = _since(1, 13)
    """An unknown intention ID gets 500 instead of 404 at an agent that forwards the read."""
    intention_needs_destination: bool = _since(1, 13)
    """An agent denies the creation of an intention without a destination."""
    three_part_intention_names: bool = _since(1, 13)
    """A name in a query of intentions may have three parts, as in `default/default/web`."""
    intention_errors_name_partition: bool = _since(1, 13)
    """The error for changing an intention's destination mentions the partition."""
    lock_needs_session_uuid: bool = _since(1, 13)
    """Acquiring a lock with a session ID that is not a UUID fails with `invalid session`."""
    malformed_session_id_is_unknown: bool = _since(1, 13)
    """A session ID that is not a UUID counts as an unknown session, not as an error."""
    unknown_query_has_headers: bool = _since(1, 13)
    """The 404 for an unknown prepared query has the headers of a read."""
    rejected_txn_read_has_no_meta: bool = _since(1, 13)
    """A read-only transaction that is rejected before it runs reports no index and no leader."""
    event_error_omits_segment: bool = _since(1, 13)
    """The error for an event that cannot be broadcast does not mention a segment."""

    # Responses as recorded from 1.16.4.
    extended_debug_config: bool = _except_in_1_22(1, 16)
    """`DebugConfig` in `/v1/agent/self` has the keys of 1.16.4."""
    self_has_build_date: bool = _except_in_1_22(1, 16)
    """`Config` in `/v1/agent/self` has `BuildDate`."""
    node_meta_has_version: bool = _except_in_1_22(1, 16)
    """Nodes have the metadata `consul-version`."""
    clients_omit_acls_tag: bool = _except_in_1_22(1, 16)
    """Client agents do not have the gossip tag `acls`."""
    replication_error_message: bool = _except_in_1_22(1, 16)
    """The status of ACL replication has `LastErrorMessage`."""
    extended_local_checks: bool = _except_in_1_22(1, 16)
    """Checks in a local service's health have `ExposedPort`, `TCPUseTLS`, `UDP` and `OSService`."""
    empty_peer_fields: bool = _except_in_1_22(1, 16)
    """Services and prepared queries show `PeerName` and their other newer fields even if empty."""
    filtered_by_acls_field: bool = _except_in_1_22(1, 16)
    """Responses that include query metadata in their body have `ResultsFilteredByACLs`."""
    summary_has_connect_native: bool = _except_in_1_22(1, 16)
    """The service summaries under `/v1/internal/ui/` have `ConnectNative`."""
    gateway_service_kind: bool = _except_in_1_22(1, 16)
    """A gateway's service has the `ServiceKind` `service`."""
    extended_ca_defaults: bool = _except_in_1_22(1, 16)
    """The initial CA configuration has `RootCertTTL`."""
    empty_intention_match_is_null: bool = _except_in_1_22(1, 16)
    """A match of intentions without a result is `null` instead of `[]`."""
    intention_matches_name_peer: bool = _except_in_1_22(1, 16)
    """A match of intentions includes peers and JWT requirements."""
    intention_rpc_needs_destination: bool = _except_in_1_22(1, 16)
    """A server denies the creation of an intention without a destination."""
    entries_have_hash: bool = _except_in_1_22(1, 16)
    """Config entries have a `Hash`."""
    empty_entry_fields: bool = _except_in_1_22(1, 16)
    """`proxy-defaults` shows `AccessLogs`, and upstream configuration shows `Peer`, even if empty."""
    ignores_proxy_protocol_key: bool = _except_in_1_22(1, 16)
    """A top-level `Protocol` in `proxy-defaults` is ignored instead of rejected."""
    strict_entry_validation: bool = _except_in_1_22(1, 16)
    """Config entries must also pass the stricter validation of 1.16.4."""
    reworded_entry_errors: bool = _except_in_1_22(1, 16)
    """Errors about namespaces, duplicate splits and ingress listeners are worded differently."""
    chains_name_partition: bool = _except_in_1_22(1, 16)
    """Discovery chains have partitions in their names, `Default`, and virtual IPs."""

    @property
    def is_later(self) -> bool:
        """Whether the version string is later than the reference version."""
        return self.version != CONSUL_VERSION

    @property
    def summary(self) -> str:
        """For the log at the start."""
        additions = " with the additions of later versions" if self.is_default else ""
        return f"Presenting Consul {self.version}{additions}; present_version chooses one of {', '.join(PRESENTABLE)}"

    @property
    def build(self) -> str:
        """The `build` tag in gossip."""
        return f"{self.version}:{CONSUL_REVISION}"


def _presented(version: str) -> Presented:
    return of_release(tuple(int(part) for part in version.split(".")))


@lru_cache(maxsize=32)
def of_release(release: tuple[int, ...]) -> Presented:
    """The rows that a release has, such as the one in another server's `build` tag."""
    rows = {row.name: release >= row.metadata["since"] for row in fields(Presented) if row.metadata}
    return Presented(".".join(map(str, release)), **rows)


REFERENCE = _presented(CONSUL_VERSION)
_OFF_IN_1_22: dict[str, Any] = {row.name: False for row in fields(Presented) if row.metadata.get("except_in_1_22")}
PRESENTABLE = {
    CONSUL_VERSION: REFERENCE,
    "1.16.4": _presented("1.16.4"),
    "1.22": replace(_presented("1.22.0"), **_OFF_IN_1_22),
}
"""By the values of `present_version`."""
DEFAULT = Presented(CONSUL_VERSION, True, **{row.name: True for row in fields(Presented) if row.metadata.get("added")})
"""Without `present_version`."""
STORED = tuple(row.name for row in fields(Presented) if row.metadata.get("stored"))
"""The rows under which a leader writes what earlier servers apply differently."""
_ABILITIES = {row.name: row.metadata["ability"] for row in fields(Presented) if row.metadata.get("ability")}


def introduced_in(row: str) -> tuple[int, ...]:
    """Return the release of Consul that introduced a row of `Presented`."""
    return next(tuple(each.metadata["since"]) for each in fields(Presented) if each.name == row)


def first_with(row: str) -> str:
    """The earliest `present_version` that has a row of `Presented`."""
    return next(name for name, presented in PRESENTABLE.items() if getattr(presented, row))


class Server(Protocol):
    """A server as gossip describes it."""

    @property
    def name(self) -> str: ...
    @property
    def build(self) -> tuple[int, int, int]: ...
    @property
    def is_ours(self) -> bool: ...
    @property
    def abilities(self) -> tuple[str, ...]: ...


@dataclass(frozen=True, slots=True)
class VersionGate:
    """Decides whether an addition can be used now. `servers` gives those of this datacenter that have not left.

    Without `present_version` an addition waits until every server has it. A chosen version is taken at its word,
    except for rows with an ability.
    """

    presented: Presented = REFERENCE
    servers: Callable[[], Iterable[Server]] = tuple

    def refusal(self, row: str, what: str) -> str | None:
        """Return why `what`, which needs this row of `Presented`, is refused, or None if it is not."""
        if not getattr(self.presented, row):
            return f"{what} needs present_version {first_with(row)}, this agent has {self.presented.version}"
        if self.presented.is_default or row in _ABILITIES:
            return self.lacking_server(row, what)
        return None

    def lacking_server(self, row: str, what: str) -> str | None:
        """Name a server that cannot store `what`, whatever this agent presents. None if all can."""
        for server in self.servers():
            if not server.is_ours and not getattr(theirs := of_release(server.build), row):
                return f"{what} is not supported by server {server.name}, which is Consul {theirs.version}"
            if server.is_ours and row in _ABILITIES and _ABILITIES[row] not in server.abilities:
                return f"{what} is not supported by server {server.name}, which is an older pyconsul; upgrade it first"
        return None

    def own_refusal(self, what: str) -> str | None:
        """Return why `what`, which no version of Consul stores, is refused, or None if it is not."""
        theirs = next((server.name for server in self.servers() if not server.is_ours), "")
        return f"{what} is not supported by server {theirs}, which is Consul" if theirs else None


REFERENCE_GATE = VersionGate()
