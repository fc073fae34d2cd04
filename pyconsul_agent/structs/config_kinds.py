"""The table of config-entry kinds. Each kind is one row of `KINDS`; CONTRIBUTING.md says how to add one."""

from __future__ import annotations

import enum
from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING, Any

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.base import Open
from pyconsul_agent.structs.config_entry import (
    IngressGatewayConfigEntry,
    MeshConfigEntry,
    ProxyConfigEntry,
    ServiceConfigEntry,
    TerminatingGatewayConfigEntry,
)
from pyconsul_agent.structs.config_routing import (
    ServiceResolverConfigEntry,
    ServiceRouterConfigEntry,
    ServiceSplitterConfigEntry,
)
from pyconsul_agent.structs.intention import ServiceIntentionsConfigEntry

if TYPE_CHECKING:  # the codecs evaluate this union, which would load every kind
    from pyconsul_agent.structs.config_api_gateway import (
        BoundAPIGatewayConfigEntry,
        Certificate,
        ControlledEntry,
    )
    from pyconsul_agent.structs.config_jwt import JWTProviderConfigEntry
    from pyconsul_agent.structs.config_peering import ExportedServicesConfigEntry, SamenessGroupConfigEntry
    from pyconsul_agent.structs.config_unknown import UnknownConfigEntry

    type LaterEntry = (
        ControlledEntry
        | BoundAPIGatewayConfigEntry
        | Certificate
        | JWTProviderConfigEntry
        | ExportedServicesConfigEntry
        | SamenessGroupConfigEntry
        | UnknownConfigEntry
    )
else:
    LaterEntry = Open  # their modules are loaded by `struct_for_kind`

SERVICE_DEFAULTS = "service-defaults"
PROXY_DEFAULTS = "proxy-defaults"
SERVICE_ROUTER = "service-router"
SERVICE_SPLITTER = "service-splitter"
SERVICE_RESOLVER = "service-resolver"
INGRESS_GATEWAY = "ingress-gateway"
TERMINATING_GATEWAY = "terminating-gateway"
SERVICE_INTENTIONS = "service-intentions"
MESH = "mesh"
EXPORTED_SERVICES = "exported-services"
SAMENESS_GROUP = "sameness-group"
API_GATEWAY = "api-gateway"
BOUND_API_GATEWAY = "bound-api-gateway"
HTTP_ROUTE = "http-route"
TCP_ROUTE = "tcp-route"
INLINE_CERTIFICATE = "inline-certificate"
FILE_SYSTEM_CERTIFICATE = "file-system-certificate"
JWT_PROVIDER = "jwt-provider"

PROXY_GLOBAL = "global"
"""The name of the only proxy-defaults entry."""

WILDCARD = "*"

# Not a `type` statement: the codecs inspect this union in the annotations of structs.
ConfigEntry = (
    ServiceConfigEntry
    | ProxyConfigEntry
    | ServiceRouterConfigEntry
    | ServiceSplitterConfigEntry
    | ServiceResolverConfigEntry
    | IngressGatewayConfigEntry
    | TerminatingGatewayConfigEntry
    | ServiceIntentionsConfigEntry
    | MeshConfigEntry
    | LaterEntry
)


class Rights(enum.Enum):
    """The ACL permissions that reading and writing an entry need. `acl/visible.py` evaluates them."""

    OF_SERVICE = enum.auto()
    """Read: `service:read` on the name. Write: `service:write` on it, and `service:read` on the related services."""
    OF_INTENTIONS = enum.auto()
    """Read and write: `intention:read` and `intention:write` on the name."""
    OF_GATEWAY = enum.auto()
    """Read: `service:read` on the name. Write: `mesh:write`."""
    OF_MESH = enum.auto()
    """Read and write: `mesh:read` and `mesh:write`."""
    MESH_OR_ANY_WRITER = enum.auto()
    """Read: `mesh:read`, or `service:write` on any service, as every sidecar has. Write: `mesh:write`."""
    PUBLIC = enum.auto()
    """Read: no permission. Write: `mesh:write`."""


class EntryKind(Record):
    """One kind of config entry. Code that is not needed at startup is referenced by name and loaded on first use."""

    name: str
    form: type[ConfigEntry] | str
    """The struct, or its name as `module.Class` in this package."""
    rights: Rights
    rules: tuple[str, ...]
    """The `EntryRules` that normalize and validate an entry, in this order, each as `module.NAME` in `state/`."""
    related: Callable[[Any], set[str]] | None = None
    """Returns the names of the services that an entry refers to."""
    needs: str = ""
    """The row of `ConsulRelease` that every server needs to store this kind. Empty for Consul 1.10 kinds."""
    has_kind_field: bool = True
    written_by_users: bool = True
    """False if only the leader writes entries of this kind."""


def _router_targets(entry: ServiceRouterConfigEntry) -> set[str]:
    services = {route.destination.service for route in entry.routes or () if route.destination is not None}
    return (services | {entry.name}) - {""}


def _splitter_targets(entry: ServiceSplitterConfigEntry) -> set[str]:
    return {split.service for split in entry.splits or ()} - {""}


def _resolver_targets(entry: ServiceResolverConfigEntry) -> set[str]:
    rules = (entry.failover or {}).values()
    services = {rule.service for rule in rules}
    services |= {target.service for rule in rules for target in rule.targets or () if not target.peer}
    if entry.redirect:
        services.add(entry.redirect.service)
    return services - {""}


def _ingress_targets(entry: IngressGatewayConfigEntry) -> set[str]:
    names = {service.name for listener in entry.listeners or () for service in listener.services or ()}
    return names - {WILDCARD}


_ENTRY_KINDS = (
    EntryKind(
        name=SERVICE_DEFAULTS,
        form=ServiceConfigEntry,
        rights=Rights.OF_SERVICE,
        rules=("config_rules.SERVICE", "config_rules_fields.SERVICE"),
    ),
    EntryKind(
        name=PROXY_DEFAULTS,
        form=ProxyConfigEntry,
        rights=Rights.PUBLIC,
        rules=("config_rules.PROXY", "config_rules_fields.PROXY"),
    ),
    EntryKind(
        name=SERVICE_ROUTER,
        form=ServiceRouterConfigEntry,
        rights=Rights.OF_SERVICE,
        rules=("config_rules.ROUTER", "config_rules_fields.ROUTER"),
        related=_router_targets,
    ),
    EntryKind(
        name=SERVICE_SPLITTER,
        form=ServiceSplitterConfigEntry,
        rights=Rights.OF_SERVICE,
        rules=("config_rules.SPLITTER",),
        related=_splitter_targets,
    ),
    EntryKind(
        name=SERVICE_RESOLVER,
        form=ServiceResolverConfigEntry,
        rights=Rights.OF_SERVICE,
        rules=("config_rules.RESOLVER", "config_rules_fields.RESOLVER"),
        related=_resolver_targets,
    ),
    EntryKind(
        name=INGRESS_GATEWAY,
        form=IngressGatewayConfigEntry,
        rights=Rights.OF_GATEWAY,
        rules=("config_rules.INGRESS", "config_rules_fields.INGRESS"),
        related=_ingress_targets,
    ),
    EntryKind(
        name=TERMINATING_GATEWAY,
        form=TerminatingGatewayConfigEntry,
        rights=Rights.OF_GATEWAY,
        rules=("config_rules.TERMINATING",),
    ),
    EntryKind(
        name=SERVICE_INTENTIONS,
        form=ServiceIntentionsConfigEntry,
        rights=Rights.OF_INTENTIONS,
        rules=("config_rules.INTENTIONS",),
    ),
    EntryKind(
        name=MESH,
        form=MeshConfigEntry,
        rights=Rights.PUBLIC,
        rules=("config_rules.MESH", "config_rules_fields.MESH"),
        has_kind_field=False,
    ),
    EntryKind(
        name=EXPORTED_SERVICES,
        form="config_peering.ExportedServicesConfigEntry",
        rights=Rights.OF_MESH,
        rules=("config_rules_kinds.EXPORTS",),
        needs="later_entries",
        has_kind_field=False,
    ),
    EntryKind(
        name=SAMENESS_GROUP,
        form="config_peering.SamenessGroupConfigEntry",
        rights=Rights.OF_MESH,
        rules=("config_rules_kinds.SAMENESS",),
        needs="later_entries",
        has_kind_field=False,
    ),
    EntryKind(
        name=API_GATEWAY,
        form="config_api_gateway.APIGatewayConfigEntry",
        rights=Rights.OF_GATEWAY,
        rules=("config_rules_kinds.GATEWAY",),
        needs="later_entries",
    ),
    EntryKind(
        name=BOUND_API_GATEWAY,
        form="config_api_gateway.BoundAPIGatewayConfigEntry",
        rights=Rights.OF_GATEWAY,
        rules=(),
        needs="later_entries",
        written_by_users=False,
    ),
    EntryKind(
        name=HTTP_ROUTE,
        form="config_api_gateway.HTTPRouteConfigEntry",
        rights=Rights.OF_MESH,
        rules=("config_rules_kinds.HTTP_ROUTE",),
        needs="later_entries",
    ),
    EntryKind(
        name=TCP_ROUTE,
        form="config_api_gateway.TCPRouteConfigEntry",
        rights=Rights.OF_MESH,
        rules=("config_rules_kinds.TCP_ROUTE",),
        needs="later_entries",
    ),
    EntryKind(
        name=INLINE_CERTIFICATE,
        form="config_api_gateway.InlineCertificateConfigEntry",
        rights=Rights.OF_MESH,
        rules=("config_rules_kinds.CERTIFICATE",),
        needs="later_entries",
    ),
    EntryKind(
        name=FILE_SYSTEM_CERTIFICATE,
        form="config_api_gateway.FileSystemCertificateConfigEntry",
        rights=Rights.OF_MESH,
        rules=("config_rules_kinds.CERTIFICATE_FILES",),
        needs="file_system_certificates",
    ),
    EntryKind(
        name=JWT_PROVIDER,
        form="config_jwt.JWTProviderConfigEntry",
        rights=Rights.MESH_OR_ANY_WRITER,
        rules=("config_rules_kinds.PROVIDER",),
        needs="later_entries",
    ),
)
KINDS = {row.name: row for row in _ENTRY_KINDS}

CONSUL_1_10_KINDS = tuple(row.name for row in _ENTRY_KINDS if not row.needs)
"""The config entry kinds that exist in Consul 1.10, which every server can store."""

_KIND_BY_CLASS = {row.form: row.name for row in _ENTRY_KINDS if isinstance(row.form, type)}


def struct_for_kind(kind: str) -> type[ConfigEntry] | None:
    """Return the struct of a kind, or None for an unknown kind."""
    if kind not in KINDS:
        return None
    type_or_name = KINDS[kind].form
    if not isinstance(type_or_name, str):
        return type_or_name
    module, _, name = type_or_name.partition(".")
    entry_type: type[ConfigEntry] = getattr(import_module(f"{__package__}.{module}"), name)
    return entry_type


def permissions_for_kind(kind: str) -> Rights:
    """Return the ACL permissions that a kind requires.

    Unknown kinds from later Consul versions require mesh permissions.
    """
    return KINDS[kind].rights if kind in KINDS else Rights.OF_MESH


def entry_kind(entry: Any) -> str:
    """Return an entry's kind. Its `Kind` field is used only for unknown kinds."""
    return _KIND_BY_CLASS.get(type(entry)) or getattr(entry, "KIND", "") or str(entry.kind)


def entry_name(entry: ConfigEntry) -> str:
    """Return an entry's name. The single `mesh` entry has a fixed name."""
    return MESH if isinstance(entry, MeshConfigEntry) else entry.name


def related_services(entry: ConfigEntry) -> set[str]:
    """Return the services that an entry of the discovery chain, or an ingress gateway, refers to."""
    row = KINDS.get(entry_kind(entry))
    if row is None or row.related is None:
        return set()
    return row.related(entry)
