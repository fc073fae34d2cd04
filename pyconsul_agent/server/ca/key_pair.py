"""Validates the certificate and private key of an `inline-certificate` entry."""

from __future__ import annotations

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from pyconsul_agent.errors import RPCError

RSA_BITS_MIN = 2048


def check_key_pair(certificate: str, private_key: str) -> None:
    """Raise RPCError unless both are valid PEM, the key is strong enough, and the certificate matches it."""
    try:
        # The key is only compared, never used; testing the primes of a large one would stall the server.
        key = load_pem_private_key(private_key.encode(), None, unsafe_skip_rsa_key_validation=True)
    except ValueError, TypeError, UnsupportedAlgorithm:
        raise RPCError("failed to parse private key PEM") from None
    if isinstance(key, RSAPrivateKey) and key.key_size < RSA_BITS_MIN:
        raise RPCError(f"key length must be at least {RSA_BITS_MIN} bits")
    try:
        public_key = x509.load_pem_x509_certificate(certificate.encode()).public_key()
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
        raise RPCError("failed to parse certificate PEM") from None
    if public_key != key.public_key():
        raise RPCError("tls: private key does not match public key")
