"""Parses signed tokens (JWS, RFC 7515) and public keys, and verifies signatures.

Errors are raised as ValueError with go-jose's messages.

A key's type determines the algorithms it can verify, which prevents algorithm confusion attacks. `none` and
shared-secret algorithms are not supported.
"""

from __future__ import annotations

import base64
import binascii
import json
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature
from cryptography.hazmat.primitives.serialization import load_der_public_key

from pyconsul_agent import patterns
from pyconsul_agent.record import Record

PublicKey = rsa.RSAPublicKey | ec.EllipticCurvePublicKey | ed25519.Ed25519PublicKey

TOKEN_BYTES_MAX = 64 * 1024
"""The maximum size of a token."""
RSA_BITS_MAX = 16_384
"""The maximum RSA key size. Verifying with a larger key would take too long."""

_HASHES: Mapping[str, Callable[[], hashes.HashAlgorithm]] = {
    "256": hashes.SHA256,
    "384": hashes.SHA384,
    "512": hashes.SHA512,
}
_ECDSA_COMPONENT_BYTES = {"ES256": 32, "ES384": 48, "ES512": 66}
"""The size of each half (r and s) of an ECDSA signature, by algorithm."""
_SUPPORTED_CURVES = (ec.SECP224R1, ec.SECP256R1, ec.SECP384R1, ec.SECP521R1)
_PEM_BLOCK_PATTERN = patterns.pattern(r"-----BEGIN ([^\n-]*)-----\s*(?:[^\n:]+:[^\n]*\n)*([^-:]*)-----END \1-----")


class Key(Record):
    """A public key. `id` is None for a statically configured key, which matches any key ID in a token."""

    public: PublicKey
    id: str | None = None


class SignedToken(Record):
    """A parsed token whose signature has not been verified yet."""

    algorithm: str
    key_id: str
    payload: bytes
    signed: bytes
    signature: bytes

    def is_signed_by(self, keys: Iterable[Key]) -> bool:
        """Return whether one of the keys signed the token. If the token has a key ID, only matching keys are tried."""
        return any(self._is_signed_by(key.public) for key in keys if not self.key_id or key.id in (None, self.key_id))

    def _is_signed_by(self, key: PublicKey) -> bool:
        family = self.algorithm[:2]
        digest = _HASHES.get(self.algorithm[2:])
        try:
            if isinstance(key, ed25519.Ed25519PublicKey):
                if self.algorithm != "EdDSA":
                    return False
                key.verify(self.signature, self.signed)
                return True
            if digest is None:
                return False
            if isinstance(key, rsa.RSAPublicKey):
                if family == "RS":
                    key.verify(self.signature, self.signed, padding.PKCS1v15(), digest())
                elif family == "PS":
                    pss_padding = padding.PSS(padding.MGF1(digest()), padding.PSS.AUTO)
                    key.verify(self.signature, self.signed, pss_padding, digest())
                else:
                    return False
                return True
            return self._verify_ecdsa(key, digest())
        except InvalidSignature:
            return False

    def _verify_ecdsa(self, key: ec.EllipticCurvePublicKey, digest: hashes.HashAlgorithm) -> bool:
        size = _ECDSA_COMPONENT_BYTES.get(self.algorithm)
        if size is None or len(self.signature) != 2 * size:
            return False
        r_and_s = int.from_bytes(self.signature[:size], "big"), int.from_bytes(self.signature[size:], "big")
        key.verify(encode_dss_signature(*r_and_s), self.signed, ec.ECDSA(digest))
        return True


def parse(text: str) -> SignedToken:
    """Parse a token in compact form, or in JSON form with one signature. All whitespace is ignored."""
    if len(text) > TOKEN_BYTES_MAX:
        raise ValueError(f"the token is longer than {TOKEN_BYTES_MAX} bytes")
    text = "".join(text.split())
    parts, unprotected_header = _split_json_jws(text) if text.startswith("{") else (text.split("."), {})
    if len(parts) != 3:
        raise ValueError("square/go-jose: compact JWS format must have three parts")
    head, payload, signature = map(_decode_base64url, parts)
    protected_header = parse_json_object(head, unique=True) if head else {}
    if protected_header is None:
        raise ValueError("square/go-jose: the header is not a JSON object")
    header = unprotected_header | {name: value for name, value in protected_header.items() if value is not None}
    algorithm = header.get("alg", "")
    key_id = header.get("kid", "")
    if header.get("crit", []) not in ([], ["b64"]) or not (isinstance(algorithm, str) and isinstance(key_id, str)):
        raise ValueError("square/go-jose: unsupported header")
    is_unencoded = protected_header.get("b64") is False  # RFC 7797
    signed_payload = payload if is_unencoded else _encode_base64url(payload)
    signing_input = _encode_base64url(head) + b"." + signed_payload
    return SignedToken(algorithm, key_id, payload, signing_input, signature)


def _split_json_jws(text: str) -> tuple[list[str], dict[str, Any]]:
    """Return the three parts of a JSON-serialized token, and its unprotected header."""
    document = parse_json_object(text.encode("utf-8", "replace"), unique=True) or {}
    match document.get("signatures") or [document]:
        case [dict(one)]:
            parts = [one.get("protected", ""), document.get("payload"), one.get("signature")]
            header = one.get("header")
            if all(isinstance(part, str) for part in parts) and isinstance(header, dict | None):
                return parts, header or {}
    raise ValueError("square/go-jose: a JWS in JSON format must have a payload and one signature")


def parse_json_object(data: bytes, *, unique: bool = False) -> dict[str, Any] | None:
    """Parse a JSON object as Go does, or return None if it is invalid.

    The data is read as UTF-8, and numbers must be finite. With `unique`, duplicate keys are rejected.
    """
    try:
        document = json.loads(
            data.decode("utf-8", "replace"),
            parse_constant=_parse_finite_float,
            parse_float=_parse_finite_float,
            object_pairs_hook=_reject_duplicate_keys if unique else None,
        )
    except (ValueError, RecursionError):
        return None
    return document if isinstance(document, dict) else None


def _parse_finite_float(text: str) -> float:
    if not math.isfinite(number := float(text)):
        raise ValueError(text)
    return number


def _reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(members := dict(pairs)) < len(pairs):
        raise ValueError("duplicate key")
    return members


def _encode_base64url(data: bytes) -> bytes:
    return base64.urlsafe_b64encode(data).rstrip(b"=")


_BASE64URL_ALPHABET = frozenset("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_")


def _decode_base64url(text: str) -> bytes:
    bad_offset = next(
        (position for position, character in enumerate(text) if character not in _BASE64URL_ALPHABET), None
    )
    if bad_offset is None and len(text) % 4 == 1:
        bad_offset = len(text) - 1
    if bad_offset is not None:
        raise ValueError(f"illegal base64 data at input byte {bad_offset}")
    return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))


# --- keys -----------------------------------------------------------------------------------------------------------


def parse_pem_key(text: str) -> Key:
    """Load the public key from the first PEM block, which may be a key or a certificate regardless of its label."""
    block = _PEM_BLOCK_PATTERN.search(text)
    for read in (load_der_public_key, lambda der: x509.load_der_x509_certificate(der).public_key()):
        try:
            public_key = read(base64.b64decode("".join(block[2].split()) if block else "", validate=True))
        except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion):
            continue
        if isinstance(public_key, PublicKey) and _is_usable_key(public_key):
            return Key(public_key)
    raise ValueError("data does not contain any valid RSA, ECDSA, or ED25519 public keys")


def _is_usable_key(key: PublicKey) -> bool:
    if isinstance(key, ec.EllipticCurvePublicKey):
        return isinstance(key.curve, _SUPPORTED_CURVES)
    return not isinstance(key, rsa.RSAPublicKey) or key.key_size <= RSA_BITS_MAX


def parse_key_set(body: bytes) -> list[Key]:
    """Return the usable keys in a JSON Web Key Set. Other keys are ignored, as RFC 7517 specifies."""
    rows = (parse_json_object(body) or {}).get("keys")
    if not isinstance(rows, list):
        raise ValueError("the response is not a JSON Web Key Set")
    keys = []
    for row in rows:
        try:
            public_key = _parse_jwk(row)
        except (ValueError, KeyError, TypeError, AttributeError, binascii.Error):
            continue
        if public_key is not None and _is_usable_key(public_key):
            keys.append(Key(public_key, str(row.get("kid") or "")))
    return keys


_CURVES_BY_NAME: Mapping[str, ec.EllipticCurve] = {
    "P-256": ec.SECP256R1(),
    "P-384": ec.SECP384R1(),
    "P-521": ec.SECP521R1(),
}


def _parse_jwk(row: Any) -> PublicKey | None:
    if row.get("use") == "enc" or row.get("d"):  # with `d` the private key is published, and anybody can sign
        return None

    def number(name: str) -> int:
        return int.from_bytes(_decode_base64url("".join(row[name].splitlines())), "big")

    match row["kty"]:
        case "RSA":
            return rsa.RSAPublicNumbers(number("e"), number("n")).public_key()
        case "EC":
            return ec.EllipticCurvePublicNumbers(number("x"), number("y"), _CURVES_BY_NAME[row["crv"]]).public_key()
        case "OKP" if row["crv"] == "Ed25519":
            return ed25519.Ed25519PublicKey.from_public_bytes(_decode_base64url(row["x"]))
    return None
