"""TLS contexts for calls to other programs. The blocking client uses them, so this needs the standard library alone."""

from __future__ import annotations

import functools
import ssl
from collections.abc import Sequence

from pyconsul_agent.env.tls_names import ClientContext


def verify_as_go(context: ssl.SSLContext) -> None:
    """Make `context` accept what Go does, on every Python: checks and commands must see what Consul's see.

    From 3.13 on Python refuses certificates that lack what RFC 5280 wants of them, such as an identifier of the
    authority's key; earlier ones accept no intermediate authority as an anchor. Go does neither.
    """
    context.verify_flags = context.verify_flags & ~ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN


def client_context(authorities: Sequence[bytes] = ()) -> ssl.SSLContext:
    """Trusts these authorities (DER), or the system's without any."""
    context = ClientContext()
    if authorities:
        context.load_verify_locations(cadata=b"".join(authorities))
    else:
        context.load_default_certs()
    verify_as_go(context)
    return context


@functools.cache
def outside_context(protocol: str, *, verify: bool = True) -> ssl.SSLContext:
    """Trusts the system's authorities; `protocol` is ALPN's name. The same each time: authorities fill a megabyte."""
    context = client_context() if verify else ClientContext()
    speak(context, protocol, verify=verify)
    return context


def speak(context: ssl.SSLContext, protocol: str, *, verify: bool) -> None:
    """Offer `protocol` by ALPN, if one is named. Without `verify` any certificate is accepted."""
    if protocol:
        context.set_alpn_protocols([protocol])
    if not verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
