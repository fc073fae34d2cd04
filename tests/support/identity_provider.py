"""Signed tokens for logins, and a web server that acts as an identity provider or a Kubernetes API server."""

import asyncio
import base64
import json
import ssl

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, padding, utils

from pyconsul_agent.env.base import stream_protocol
from pyconsul_agent.tls.pem import certificates, load_key_pair
from tests.support.certificates import Authority

HANGS = object()
"""Marks a page whose requests never get a response."""


def encoded(data):
    """Encode data in the base64 variant that JWTs use."""
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def jwt(key, claims, algorithm="ES256", **header):
    """Return a token signed with a private key. `header` can override header fields with false values."""
    text = ".".join(encoded(json.dumps(part).encode()) for part in ({"alg": algorithm, **header}, claims))
    return f"{text}.{encoded(signature(key, text.encode(), algorithm))}"


def signature(key, data, algorithm):
    """Return the signature part of a token."""
    if algorithm == "EdDSA":
        return key.sign(data)
    digest = getattr(hashes, f"SHA{algorithm[2:]}")()
    if algorithm.startswith("ES"):
        halves = utils.decode_dss_signature(key.sign(data, ec.ECDSA(digest)))
        return b"".join(component.to_bytes({"ES256": 32, "ES384": 48, "ES512": 66}[algorithm]) for component in halves)
    if algorithm.startswith("PS"):
        return key.sign(data, padding.PSS(padding.MGF1(digest), digest.digest_size), digest)
    return key.sign(data, padding.PKCS1v15(), digest)


def public_pem(key):
    """Return the public key as PEM, for use in `JWTValidationPubKeys`."""
    form = serialization.PublicFormat.SubjectPublicKeyInfo
    return key.public_key().public_bytes(serialization.Encoding.PEM, form).decode()


def key_set(key):
    """Return a JSON Web Key Set with one P-256 or RSA key."""
    numbers = key.public_key().public_numbers()
    if isinstance(key, ec.EllipticCurvePrivateKey):
        row = {"kty": "EC", "crv": "P-256", "x": encoded(numbers.x.to_bytes(32)), "y": encoded(numbers.y.to_bytes(32))}
    else:
        row = {"kty": "RSA", "n": encoded(numbers.n.to_bytes(key.key_size // 8)), "e": encoded(numbers.e.to_bytes(3))}
    return {"keys": [row]}


class Provider:
    """An HTTPS server.

    `pages` maps each path to JSON, raw response bytes or HANGS. `asked` records each request's head and body.
    """

    def __init__(self, net, address):
        self._net, self._address = net, address
        self._authority = Authority()
        self.url, self.ca = f"https://{address}", self._authority.pem
        self.pages = {}
        self.asked = []

    async def __aenter__(self):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        certificate, key = self._authority.sign(self._address)
        load_key_pair(context, certificates(certificate), key)
        self._listener = await self._net.listen(
            lambda: stream_protocol(self._serve, asyncio.StreamReader()), self._address, 443, tls=context
        )
        return self

    async def __aexit__(self, *_):
        await self._listener.close()

    async def _serve(self, reader, writer):
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        length = head.lower().partition("content-length:")[2].partition("\r")[0]
        self.asked.append((head, await reader.readexactly(int(length or 0))))
        page = self.pages.get(head.split()[1], b"HTTP/1.1 404 Not Found\r\n\r\n")
        if page is HANGS:
            await reader.read()
        else:
            writer.write(page if isinstance(page, bytes) else b"HTTP/1.1 200 OK\r\n\r\n" + json.dumps(page).encode())
        writer.close()
