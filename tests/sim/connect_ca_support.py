"""Shared setup for the Connect CA tests."""

from cryptography import x509

from pyconsul_agent.tls import issuing

ON = {"enabled": True}

ROOTS, LEAF = "GET /v1/connect/ca/roots", "GET /v1/agent/connect/ca/leaf/web"
CONFIGURE = "PUT /v1/connect/ca/configuration"
WEB = "spiffe://x.consul/ns/default/dc/dc1/svc/web"


def builtin(**config):
    return {"Provider": "consul", "Config": config}


def chain(leaf):
    return x509.load_pem_x509_certificates(leaf["CertPEM"].encode())


async def active(api):
    (root,) = (root for root in (await api.ok(ROOTS))["Roots"] if root["Active"])
    return issuing.load_certificate(root["RootCert"])
