"""Config entries of an API gateway named `edge`, for tests."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

from cryptography import x509

from pyconsul_agent.tls import issuing

Json = dict[str, Any]
HTTP_EVERYWHERE = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}


def listener(name: str, port: int, protocol: str = "http", *certificates: str, **fields: Any) -> Json:
    """Return a listener. `certificates` are the names of inline certificates."""
    tls = {"Certificates": [{"Name": certificate_name} for certificate_name in certificates]} if certificates else {}
    return {"Name": name, "Port": port, "Protocol": protocol, "TLS": tls, **fields}


def gateway(*listeners: Json, name: str = "edge", **fields: Any) -> Json:
    """Return an `api-gateway`."""
    return {"Kind": "api-gateway", "Name": name, "Listeners": list(listeners), **fields}


def route_rule(*services: str, prefix: str = "", **fields: Any) -> Json:
    """Return a rule that routes to these services."""
    matches = [{"Path": {"Match": "prefix", "Value": prefix}}] if prefix else []
    return {"Matches": matches, "Services": [{"Name": service} for service in services], **fields}


def http_route(name: str, *rules: Json, section: str = "", **fields: Any) -> Json:
    """Return an `http-route`."""
    parents = [{"Name": "edge", "SectionName": section}]
    return {"Kind": "http-route", "Name": name, "Parents": parents, "Rules": list(rules), **fields}


def tcp_route(name: str, service: str, section: str = "") -> Json:
    """Return a `tcp-route`."""
    parents = [{"Name": "edge", "SectionName": section}]
    return {"Kind": "tcp-route", "Name": name, "Parents": parents, "Services": [{"Name": service}]}


def certificate(name: str, host: str = "shop.test") -> Json:
    """Return a self-signed `inline-certificate`. The host is both its common name and its alternative name."""
    key, now = issuing.make_key(), datetime.now(UTC)
    template = issuing.CertificateTemplate(
        serial=x509.random_serial_number(),
        subject=issuing.common_name(host),
        public_key=key.public_key(),
        validity=(now - timedelta(hours=1), now + timedelta(hours=1)),
        names=[x509.DNSName(host)],
    )
    pair = {"Certificate": issuing.issue(template, key), "PrivateKey": issuing.key_pem(key)}
    return {"Kind": "inline-certificate", "Name": name, **pair}
