"""TLS contexts for outgoing connections.

The blocking client uses this module, so it imports only the standard library.
"""

from __future__ import annotations

import functools
import ssl
from collections.abc import Sequence

from pyconsul_agent.env.tls_names import ClientContext


def verify_as_go(context: ssl.SSLContext) -> None:
    """Make `context` accept the same certificates as Go on every Python version, so checks and commands match Consul's.

    Python 3.13 and later reject certificates that lack fields required by RFC 5280, such as the authority key
    identifier. Earlier versions do not accept an intermediate CA as a trust anchor. Go has neither restriction.
    """
    context.verify_flags = context.verify_flags & ~ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN


def client_context(authorities: Sequence[bytes] = ()) -> ssl.SSLContext:
    """Return a client context that trusts these CAs (DER), or the system's CAs if there are none."""
    context = ClientContext()
    if authorities:
        context.load_verify_locations(cadata=b"".join(authorities))
    else:
        context.load_default_certs()
    verify_as_go(context)
    return context


@functools.cache
def system_trust_context(protocol: str, *, verify: bool = True) -> ssl.SSLContext:
    """Return a context that trusts the system's CAs and offers `protocol` by ALPN. Cached, since the CAs take 1 MB."""
    context = client_context() if verify else ClientContext()
    configure_context(context, protocol, verify=verify)
    return context


def configure_context(context: ssl.SSLContext, protocol: str, *, verify: bool) -> None:
    """Offer `protocol` by ALPN, if one is named. Without `verify` any certificate is accepted."""
    if protocol:
        context.set_alpn_protocols([protocol])
    if not verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
