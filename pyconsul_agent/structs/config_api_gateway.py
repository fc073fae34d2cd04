"""API gateway config entries: listeners, routes, certificates, and the bindings that the leader computes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

from pyconsul_agent.structs.base import Duration, GoTime, Open, custom_encoded, newer_field, wire
from pyconsul_agent.structs.config_entry import UpstreamLimits

HEADERS_KB_MAX = 8192
"""The largest `MaxRequestHeadersKB` value that Envoy accepts."""
HIDDEN_KEY = "<hidden>"
"""The placeholder for an inline certificate's private key when the caller's token is not allowed to read it."""


class ResourceReference(Open):
    """A reference to another config entry, or to a section of it."""

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    section_name: str = wire("SectionName", default="")


class Condition(Open):
    """One observation in the status of a gateway or route."""

    type: str = wire("Type", default="")
    status: str = wire("Status", default="")
    reason: str = wire("Reason", default="")
    message: str = wire("Message", default="")
    resource: ResourceReference | None = wire("Resource", default=None)
    last_transition_time: GoTime | None = wire("LastTransitionTime", default=None)


class Status(Open):
    """The status conditions that the leader has recorded for a config entry."""

    conditions: tuple[Condition, ...] | None = wire("Conditions", default=None)


class APIGatewayTLSConfiguration(Open):
    """The certificates, TLS versions and cipher suites of a listener."""

    certificates: tuple[ResourceReference, ...] | None = wire("Certificates", default=None)
    max_version: str = wire("MaxVersion", default="")
    min_version: str = wire("MinVersion", default="")
    cipher_suites: tuple[str, ...] | None = wire("CipherSuites", default=None)


class APIGatewayListener(Open):
    """One port of an API gateway."""

    name: str = wire("Name", default="")
    hostname: str = wire("Hostname", default="")
    port: int = wire("Port", default=0)
    protocol: str = wire("Protocol", default="")
    tls: APIGatewayTLSConfiguration = wire("TLS", default=APIGatewayTLSConfiguration())
    max_request_headers_kb: int | None = newer_field("MaxRequestHeadersKB", default=None, bits=32)


class APIGatewayConfigEntry(Open):
    """The `api-gateway` config entry, which defines a gateway's listeners."""

    KIND: ClassVar[str] = "api-gateway"

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    listeners: tuple[APIGatewayListener, ...] | None = wire("Listeners", default=None)
    defaults: UpstreamLimits | None = newer_field("Defaults", default=None)
    status: Status = wire("Status", default=Status())
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    hash: int = newer_field("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class BoundAPIGatewayListener(Open):
    """The routes and certificates that are attached to one listener."""

    name: str = wire("Name", default="")
    routes: tuple[ResourceReference, ...] | None = wire("Routes", default=None)
    certificates: tuple[ResourceReference, ...] | None = wire("Certificates", default=None)


@custom_encoded
class BoundAPIGatewayConfigEntry(Open):
    """The `bound-api-gateway` config entry, where the leader records a gateway's bound routes and certificates."""

    KIND: ClassVar[str] = "bound-api-gateway"

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    listeners: tuple[BoundAPIGatewayListener, ...] | None = wire("Listeners", default=None)
    services: Mapping[str, tuple[ResourceReference, ...] | None] | None = wire("Services", default=None)
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    hash: int = newer_field("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class InlineCertificateConfigEntry(Open):
    """The `inline-certificate` config entry: a certificate and its private key for listeners."""

    KIND: ClassVar[str] = "inline-certificate"

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    certificate: str = wire("Certificate", default="")
    private_key: str = wire("PrivateKey", default="", secret=True)
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    hash: int = newer_field("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class FileSystemCertificateConfigEntry(Open):
    """The `file-system-certificate` config entry: the paths of a certificate and its key on the gateway's machine."""

    KIND: ClassVar[str] = "file-system-certificate"

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    certificate: str = wire("Certificate", default="")
    private_key: str = wire("PrivateKey", default="")
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    hash: int = newer_field("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class HTTPHeaderMatch(Open):
    """A route's condition on a header."""

    match: str = wire("Match", default="")
    name: str = wire("Name", default="")
    value: str = wire("Value", default="")


class HTTPPathMatch(Open):
    """A route's condition on the path."""

    match: str = wire("Match", default="")
    value: str = wire("Value", default="")


class HTTPQueryMatch(Open):
    """A route's condition on a query parameter."""

    match: str = wire("Match", default="")
    name: str = wire("Name", default="")
    value: str = wire("Value", default="")


class HTTPMatch(Open):
    """The conditions that a request must all meet to match a rule."""

    headers: tuple[HTTPHeaderMatch, ...] | None = wire("Headers", default=None)
    method: str = wire("Method", default="")
    path: HTTPPathMatch = wire("Path", default=HTTPPathMatch())
    query: tuple[HTTPQueryMatch, ...] | None = wire("Query", default=None)


class HTTPHeaderFilter(Open):
    """Headers to add, remove or set."""

    add: Mapping[str, str] | None = wire("Add", default=None)
    remove: tuple[str, ...] | None = wire("Remove", default=None)
    set: Mapping[str, str] | None = wire("Set", default=None)


class URLRewrite(Open):
    """The path that replaces the matched one."""

    path: str = wire("Path", default="")


class RetryFilter(Open):
    """When and how often a gateway retries a failed request."""

    num_retries: int = wire("NumRetries", default=0, bits=32)
    retry_on: tuple[str, ...] | None = wire("RetryOn", default=None)
    retry_on_status_codes: tuple[int, ...] | None = wire("RetryOnStatusCodes", default=None, bits=32)
    retry_on_connect_failure: bool = wire("RetryOnConnectFailure", default=False, alias="RetryOnConnectionFailure")


class TimeoutFilter(Open):
    """The total timeout and the idle timeout of a request."""

    request_timeout: Duration = wire("RequestTimeout", default=Duration(0))
    idle_timeout: Duration = wire("IdleTimeout", default=Duration(0))


class HTTPResponseFilters(Open):
    """The changes that a route makes to a response."""

    headers: tuple[HTTPHeaderFilter, ...] | None = wire("Headers", default=None)

    def __bool__(self) -> bool:
        """Return whether anything is set. Codecs leave the block out otherwise."""
        return bool(self.headers or self.unknown)


class HTTPFilters(Open):
    """The changes that a route makes to a request."""

    headers: tuple[HTTPHeaderFilter, ...] | None = wire("Headers", default=None)
    url_rewrite: URLRewrite | None = wire("URLRewrite", default=None)
    retry_filter: RetryFilter | None = newer_field("RetryFilter", default=None)
    timeout_filter: TimeoutFilter | None = newer_field("TimeoutFilter", default=None)


class HTTPService(Open):
    """A weighted destination of an HTTP route."""

    name: str = wire("Name", default="")
    weight: int = wire("Weight", default=1)
    """The service's relative share of traffic. It defaults to 1, so that an explicit 0 can be detected."""
    filters: HTTPFilters = wire("Filters", default=HTTPFilters())
    response_filters: HTTPResponseFilters = newer_field("ResponseFilters", default=HTTPResponseFilters())
    limits: UpstreamLimits | None = newer_field("Limits", default=None)


class HTTPRouteRule(Open):
    """A rule that applies filters to matching requests and routes them to services."""

    filters: HTTPFilters = wire("Filters", default=HTTPFilters())
    response_filters: HTTPResponseFilters = newer_field("ResponseFilters", default=HTTPResponseFilters())
    matches: tuple[HTTPMatch, ...] | None = wire("Matches", default=None)
    services: tuple[HTTPService, ...] | None = wire("Services", default=None)


class HTTPRouteConfigEntry(Open):
    """The `http-route` config entry: rules for the HTTP listeners of API gateways."""

    KIND: ClassVar[str] = "http-route"
    PROTOCOL: ClassVar[str] = "http"

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    parents: tuple[ResourceReference, ...] | None = wire("Parents", default=None)
    rules: tuple[HTTPRouteRule, ...] | None = wire("Rules", default=None)
    hostnames: tuple[str, ...] | None = wire("Hostnames", default=None)
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    status: Status = wire("Status", default=Status())
    hash: int = newer_field("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class TCPService(Open):
    """The destination of a TCP route."""

    name: str = wire("Name", default="")


class TCPRouteConfigEntry(Open):
    """The `tcp-route` config entry: the service behind TCP listeners of API gateways."""

    KIND: ClassVar[str] = "tcp-route"
    PROTOCOL: ClassVar[str] = "tcp"

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    parents: tuple[ResourceReference, ...] | None = wire("Parents", default=None)
    services: tuple[TCPService, ...] | None = wire("Services", default=None)
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    status: Status = wire("Status", default=Status())
    hash: int = newer_field("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


Route = HTTPRouteConfigEntry | TCPRouteConfigEntry
Certificate = InlineCertificateConfigEntry | FileSystemCertificateConfigEntry
ControlledEntry = APIGatewayConfigEntry | Route
"""Entries with a `Status`, which only the leader writes."""
