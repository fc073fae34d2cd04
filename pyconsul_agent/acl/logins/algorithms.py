"""PyJWT's RSA algorithms, adjusted to accept the signatures that Consul accepts. PyJWT is imported at its first use."""

from __future__ import annotations

from functools import cache

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
lazy from jwt import PyJWS
lazy from jwt.algorithms import RSAAlgorithm


@cache
def verifier() -> PyJWS:
    """Return the verifier for all algorithms with public keys."""

    class QuietRSA(RSAAlgorithm):
        def check_key_length(self, key: rsa.RSAPublicKey | rsa.RSAPrivateKey) -> None:
            """Keep PyJWT from printing a warning. The caller logs the result of `key_warning` instead."""

    class AnySaltPSS(QuietRSA):
        def verify(self, msg: bytes, key: rsa.RSAPublicKey, sig: bytes) -> bool:
            """Accept any salt. PyJWT accepts only the length of RFC 7518, but Vault signs with the longest."""
            try:
                key.verify(sig, msg, padding.PSS(padding.MGF1(self.hash_alg()), padding.PSS.AUTO), self.hash_alg())
            except InvalidSignature, ValueError:  # the latter if the key is too short for the hash
                return False
            return True

    jws = PyJWS(["ES256", "ES384", "ES512", "EdDSA"])
    for bits, digest in ((256, hashes.SHA256), (384, hashes.SHA384), (512, hashes.SHA512)):
        jws.register_algorithm(f"RS{bits}", QuietRSA(digest))
        jws.register_algorithm(f"PS{bits}", AnySaltPSS(digest))
    return jws


def key_warning(key: rsa.RSAPublicKey) -> str | None:
    """Return PyJWT's warning if the key is too short."""
    return RSAAlgorithm(hashes.SHA256).check_key_length(key)
