"""Encodes and decodes the datagrams with which an agent searches the local network for known servers.

    question: "pcq1" nonce[16] proof[16]...        answer: "pca1" nonce[16] proof[16] port[2] host

A proof is a truncated HMAC-SHA256, keyed with a shared secret: the gossip key or, without encryption, the ID of the
server being searched for. The secret itself is never sent. The proof in a response also covers the sender's address.
"""

from __future__ import annotations

import hmac
import ipaddress
from collections.abc import Iterable, Sequence

from pyconsul_agent.errors import DecodeError

QUESTION, RESPONSE_MAGIC = b"pcq1", b"pca1"
NONCE_BYTES = 16
PROOF_BYTES = 16
PROOFS_MAX = 32
_HEADER_BYTES = len(QUESTION) + NONCE_BYTES
_PORT_BYTES = 2
HOST_BYTES_MAX = 64


def _hmac_proof(secret: bytes, kind: bytes, data: bytes) -> bytes:
    return hmac.digest(secret, b"pyconsul-agent " + kind + data, "sha256")[:PROOF_BYTES]


def encode_query(secrets: Iterable[bytes], nonce: bytes) -> bytes:
    """Encode a query for agents that know one of the secrets. Only the first `PROOFS_MAX` secrets are used."""
    proofs = [_hmac_proof(secret, QUESTION, nonce) for secret in secrets][:PROOFS_MAX]
    return QUESTION + nonce + b"".join(proofs)


def build_response(data: bytes, secrets: Sequence[bytes], host: str, port: int) -> bytes | None:
    """Return the response of the agent at `host` and `port`, or None if the query matches none of its `secrets`.

    Raises DecodeError if `data` is not a query.
    """
    proofs = data[_HEADER_BYTES:]
    if not data.startswith(QUESTION) or len(proofs) % PROOF_BYTES or not 0 < len(proofs) <= PROOFS_MAX * PROOF_BYTES:
        raise DecodeError("packet is not a server discovery query")
    nonce = data[len(QUESTION) : _HEADER_BYTES]
    for secret in secrets:
        expected = _hmac_proof(secret, QUESTION, nonce)
        for start in range(0, len(proofs), PROOF_BYTES):
            if hmac.compare_digest(expected, proofs[start : start + PROOF_BYTES]):
                address = port.to_bytes(_PORT_BYTES, "big") + host.encode()
                return RESPONSE_MAGIC + nonce + _hmac_proof(secret, RESPONSE_MAGIC, nonce + address) + address
    return None


def verify_response(data: bytes, secrets: Iterable[bytes], nonce: bytes) -> tuple[str, int]:
    """Verify a response to the query with this nonce and return the sender's address. Raises DecodeError if invalid."""
    proof, address = data[_HEADER_BYTES : _HEADER_BYTES + PROOF_BYTES], data[_HEADER_BYTES + PROOF_BYTES :]
    if data[:_HEADER_BYTES] != RESPONSE_MAGIC + nonce or not _PORT_BYTES < len(address) <= _PORT_BYTES + HOST_BYTES_MAX:
        raise DecodeError("packet is not a response to this agent's discovery query")
    if not any(hmac.compare_digest(_hmac_proof(secret, RESPONSE_MAGIC, nonce + address), proof) for secret in secrets):
        raise DecodeError("discovery response failed authentication")
    try:
        host = str(ipaddress.ip_address(address[_PORT_BYTES:].decode("ascii")))
    except ValueError as error:
        raise DecodeError("discovery response has no valid address") from error
    return host, int.from_bytes(address[:_PORT_BYTES], "big")
