"""Reads the CAs that the machine trusts, from the same places as Go.

A Python that brings its own OpenSSL knows only the list in its own directory. The programs that call AWS use this
module too, so it imports only the standard library.
"""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Iterable, Iterator
from contextlib import suppress

BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
)
"""Where distributions keep all CAs in one file. The first that exists is read, unless `SSL_CERT_FILE` names another."""
DIRECTORIES = ("/etc/ssl/certs", "/etc/pki/tls/certs")
"""The directories whose files are all read, whatever their names, unless `SSL_CERT_DIR` lists others."""


def trust_machine_cas(context: ssl.SSLContext) -> None:
    """Make `context` trust Python's own CAs and the machine's."""
    context.load_default_certs()
    loaded = set(context.get_ca_certs(binary_form=True))
    for pem in _certificates(_machine_files()):
        with suppress(ssl.SSLError, ValueError):  # as in Go, a damaged certificate is skipped
            # Most are in Python's list too, and parsing is the slow part.
            if (der := ssl.PEM_cert_to_DER_cert(pem)) not in loaded:
                context.load_verify_locations(cadata=der)


def trusted_bundle() -> str:
    """Return the same certificates as one text. A context lists only CAs, and a server's own may be trusted too."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    texts = []
    for pem in _certificates([ssl.get_default_verify_paths().cafile or "", *_machine_files()]):
        with suppress(ssl.SSLError, ValueError):  # one damaged certificate would make the whole text unusable
            context.load_verify_locations(cadata=pem)
            texts.append(f"{pem}\n")
    return "".join(texts)


def _certificates(paths: Iterable[str]) -> Iterable[str]:
    return dict.fromkeys(pem for path in paths for pem in _certificates_in(path))


def _machine_files() -> Iterator[str]:
    yield os.environ.get("SSL_CERT_FILE") or next(filter(os.path.isfile, BUNDLES), "")
    listed = os.environ.get("SSL_CERT_DIR")
    for directory in listed.split(os.pathsep) if listed else DIRECTORIES:
        with suppress(OSError):  # most machines have only one of the directories
            yield from (os.path.join(directory, name) for name in os.listdir(directory))


def _certificates_in(path: str) -> list[str]:
    """Return a file's certificates, or none if it cannot be read. These directories may also hold private keys."""
    with suppress(OSError):
        if os.path.isfile(path):
            with open(path, encoding="ascii", errors="ignore") as file:
                return re.findall(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----", file.read())
    return []
