"""Config entries of API gateways. They are stored for agents of Consul; no gateway is served from them here."""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

from pyconsul_agent.structs.base import GoTime, Open, later, own_form, wire
from pyconsul_agent.structs.config_entry import UpstreamLimits


class ResourceReference(Open):
    """Consul's `ResourceReference`."""

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    section_name: str = wire("SectionName", default="")


class Condition(Open):
    """Consul's `Condition`."""

    type: str = wire("Type", default="")
    status: str = wire("Status", default="")
    reason: str = wire("Reason", default="")
    message: str = wire("Message", default="")
    resource: ResourceReference | None = wire("Resource", default=None)
    last_transition_time: GoTime | None = wire("LastTransitionTime", default=None)


class Status(Open):
    """Consul's `Status`."""

    conditions: tuple[Condition, ...] | None = wire("Conditions", default=None)


class APIGatewayTLSConfiguration(Open):
    """Consul's `APIGatewayTLSConfiguration`."""

    certificates: tuple[ResourceReference, ...] | None = wire("Certificates", default=None)
    max_version: str = wire("MaxVersion", default="")
    min_version: str = wire("MinVersion", default="")
    cipher_suites: tuple[str, ...] | None = wire("CipherSuites", default=None)


class APIGatewayListener(Open):
    """Consul's `APIGatewayListener`."""

    name: str = wire("Name", default="")
    hostname: str = wire("Hostname", default="")
    port: int = wire("Port", default=0)
    protocol: str = wire("Protocol", default="")
    tls: APIGatewayTLSConfiguration = wire("TLS", default=APIGatewayTLSConfiguration())
    max_request_headers_kb: int | None = later("MaxRequestHeadersKB", default=None, bits=32)


class APIGatewayConfigEntry(Open):
    """Consul's `APIGatewayConfigEntry`."""

    KIND: ClassVar[str] = "api-gateway"

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    listeners: tuple[APIGatewayListener, ...] | None = wire("Listeners", default=None)
    defaults: UpstreamLimits | None = later("Defaults", default=None)
    status: Status = wire("Status", default=Status())
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    hash: int = later("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class BoundAPIGatewayListener(Open):
    """Consul's `BoundAPIGatewayListener`."""

    name: str = wire("Name", default="")
    routes: tuple[ResourceReference, ...] | None = wire("Routes", default=None)
    certificates: tuple[ResourceReference, ...] | None = wire("Certificates", default=None)


@own_form
class BoundAPIGatewayConfigEntry(Open):
    """Consul's `BoundAPIGatewayConfigEntry`."""

    KIND: ClassVar[str] = "bound-api-gateway"

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    listeners: tuple[BoundAPIGatewayListener, ...] | None = wire("Listeners", default=None)
    services: Mapping[str, tuple[ResourceReference, ...] | None] | None = wire("Services", default=None)
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    hash: int = later("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class InlineCertificateConfigEntry(Open):
    """Consul's `InlineCertificateConfigEntry`."""

    KIND: ClassVar[str] = "inline-certificate"

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    certificate: str = wire("Certificate", default="")
    private_key: str = wire("PrivateKey", default="", secret=True)
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    hash: int = later("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class HTTPHeaderMatch(Open):
    """Consul's `HTTPHeaderMatch`."""

    match: str = wire("Match", default="")
    name: str = wire("Name", default="")
    value: str = wire("Value", default="")


class HTTPPathMatch(Open):
    """Consul's `HTTPPathMatch`."""

    match: str = wire("Match", default="")
    value: str = wire("Value", default="")


class HTTPQueryMatch(Open):
    """Consul's `HTTPQueryMatch`."""

    match: str = wire("Match", default="")
    name: str = wire("Name", default="")
    value: str = wire("Value", default="")


class HTTPMatch(Open):
    """Consul's `HTTPMatch`."""

    headers: tuple[HTTPHeaderMatch, ...] | None = wire("Headers", default=None)
    method: str = wire("Method", default="")
    path: HTTPPathMatch = wire("Path", default=HTTPPathMatch())
    query: tuple[HTTPQueryMatch, ...] | None = wire("Query", default=None)


class HTTPHeaderFilter(Open):
    """Consul's `HTTPHeaderFilter`."""

    add: Mapping[str, str] | None = wire("Add", default=None)
    remove: tuple[str, ...] | None = wire("Remove", default=None)
    set: Mapping[str, str] | None = wire("Set", default=None)


class URLRewrite(Open):
    """Consul's `URLRewrite`."""

    path: str = wire("Path", default="")


class HTTPFilters(Open):
    """Consul's `HTTPFilters`."""

    headers: tuple[HTTPHeaderFilter, ...] | None = wire("Headers", default=None)
    url_rewrite: URLRewrite | None = wire("URLRewrite", default=None)


class HTTPService(Open):
    """Consul's `HTTPService`."""

    name: str = wire("Name", default="")
    weight: int = wire("Weight", default=0)
    filters: HTTPFilters = wire("Filters", default=HTTPFilters())
    limits: UpstreamLimits | None = later("Limits", default=None)


class HTTPRouteRule(Open):
    """Consul's `HTTPRouteRule`."""

    filters: HTTPFilters = wire("Filters", default=HTTPFilters())
    matches: tuple[HTTPMatch, ...] | None = wire("Matches", default=None)
    services: tuple[HTTPService, ...] | None = wire("Services", default=None)


class HTTPRouteConfigEntry(Open):
    """Consul's `HTTPRouteConfigEntry`."""

    KIND: ClassVar[str] = "http-route"

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    parents: tuple[ResourceReference, ...] | None = wire("Parents", default=None)
    rules: tuple[HTTPRouteRule, ...] | None = wire("Rules", default=None)
    hostnames: tuple[str, ...] | None = wire("Hostnames", default=None)
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    status: Status = wire("Status", default=Status())
    hash: int = later("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class TCPService(Open):
    """Consul's `TCPService`."""

    name: str = wire("Name", default="")


class TCPRouteConfigEntry(Open):
    """Consul's `TCPRouteConfigEntry`."""

    KIND: ClassVar[str] = "tcp-route"

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    parents: tuple[ResourceReference, ...] | None = wire("Parents", default=None)
    services: tuple[TCPService, ...] | None = wire("Services", default=None)
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    status: Status = wire("Status", default=Status())
    hash: int = later("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


ControlledEntry = APIGatewayConfigEntry | HTTPRouteConfigEntry | TCPRouteConfigEntry
"""Entries with a `Status`, which only the controllers of a Consul leader write."""
