"""Vouchers: statements signed by the servers that a client was enrolled at a given generation, and on what terms.

A client receives a voucher each time it receives credentials. It presents the voucher when the cluster has no row for
its key, after a restore or after its retirement. The signature is an HMAC keyed with the newest seed, which only
servers know.
"""

from __future__ import annotations

import hmac

from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.enrollment import Machine, Trust

VOUCHER_PATTERN = patterns.pattern(r"([0-9]{1,18}):([0-9]{1,18}):([0-9a-f]*):([0-9a-f]{64}):[0-9a-f]{64}")


class Voucher(Record):
    """The fields of a voucher. All are empty if the voucher could not be parsed."""

    generation: int = 0
    retire_after_s: int = 0
    join_token: str = ""
    fingerprint: str = ""


def issue(trust: Trust, machine: Machine) -> str:
    """Return the voucher of an enrolled machine."""
    payload = f"{trust.generation}:{machine.retire_after_s}:{machine.join_token}:{machine.fingerprint}"
    return f"{payload}:{_signature(trust, machine.name, payload)}"


def parse_unverified(text: str) -> Voucher:
    """Return a voucher's terms without verifying them."""
    if (match := VOUCHER_PATTERN.fullmatch(text)) is None:
        return Voucher()
    return Voucher(generation=int(match[1]), retire_after_s=int(match[2]), join_token=match[3], fingerprint=match[4])


def verify_voucher(trust: Trust, name: str, text: str) -> Voucher | None:
    """Return a voucher's terms, if this cluster issued it to a machine of this name."""
    payload, _, signature = text.rpartition(":")
    if VOUCHER_PATTERN.fullmatch(text) and hmac.compare_digest(signature, _signature(trust, name, payload)):
        return parse_unverified(text)
    return None


def _signature(trust: Trust, name: str, payload: str) -> str:
    return hmac.digest(trust.seeds[-1].encode(), f"voucher {name.lower()} {payload}".encode(), "sha256").hex()
