"""A workaround that keeps the library cryptography working in a process that uses freezegun.

The compiled part of cryptography looks `datetime.datetime` up once. If that happens while time is frozen, it keeps
freezegun's subclass, and refuses every real `datetime` for the rest of the process.
"""

from __future__ import annotations

import datetime
import functools
import sys


def prepare_certificates() -> None:
    """Let cryptography see the real classes first, if freezegun is loaded. Call it in the thread that freezes time."""
    if "freezegun" in sys.modules:
        _show_real_classes()


@functools.cache
def _show_real_classes() -> None:
    present = {name: getattr(datetime, name) for name in ("date", "datetime")}
    for name, kind in present.items():
        setattr(datetime, name, next(base for base in kind.__mro__ if base.__module__ == "datetime"))
    try:
        _make_a_certificate()
    finally:
        vars(datetime).update(present)


def _make_a_certificate() -> None:
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, generate_private_key
    from cryptography.hazmat.primitives.hashes import SHA256

    key, name, date = generate_private_key(SECP256R1()), x509.Name([]), datetime.datetime(2000, 1, 1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, date, date)
    _ = builder.sign(key, SHA256()).not_valid_after_utc
