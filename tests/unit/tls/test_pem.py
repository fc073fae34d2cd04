"""Certificates and keys from files: every form that people have is read right, or refused with the file's name."""

import json
import os
import ssl
import tempfile

import pytest
from cryptography.hazmat.primitives.serialization import PrivateFormat

from pyconsul_agent.tls.pem import load_key_pair, read_ca_certificates, read_key_pair
from tests.support.certificates import Authority, ed25519_key, p256_key, private, rsa_key
from tests.support.platforms import needs_proc

CA = Authority(make_key=p256_key)
CERTIFICATE, KEY = CA.sign("server.dc1.consul")


def reader(**files):
    contents = {name: text.encode() if isinstance(text, str) else text for name, text in files.items()}

    def read(path):
        if path not in contents:
            raise FileNotFoundError(2, "No such file or directory", path)
        return contents[path]

    return read


def load_pair(certificate, key):
    """Whether a context takes the pair of two files."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_key_pair(context, *read_key_pair("cert", "key", reader(cert=certificate, key=key)))


# --- what is read right ---------------------------------------------------------------------------------------------

ENCODERS = {
    "as it is": str.encode,
    "BOM": lambda text: text.encode("utf-8-sig"),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "CR": lambda text: text.replace("\n", "\r").encode(),
    "UTF-16 by Windows": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-be"),
    "indented": lambda text: ("key: |\n  " + text.replace("\n", "\n  ")).encode(),
    "on one line": lambda text: text.replace("\n", " ").encode(),
    "as a JSON string": lambda text: json.dumps(text).encode(),
    "empty lines": lambda text: text.replace("\n", "\n\n").encode(),
    "no line end": lambda text: text.rstrip("\n").encode(),
    "blanks at line ends": lambda text: text.replace("\n", " \n").encode(),
    "a comment before": lambda text: ("subject=CN = x-y\n  Müller & Söhne\n\n" + text).encode("latin-1"),
}


@pytest.mark.parametrize("save", ENCODERS.values(), ids=ENCODERS)
def test_pem_is_read_in_any_editor_encoding(save):
    load_pair(save(CERTIFICATE), save(KEY))
    assert read_ca_certificates("ca", reader(ca=save(CA.pem + CERTIFICATE))) == [
        ssl.PEM_cert_to_DER_cert(CA.pem), ssl.PEM_cert_to_DER_cert(CERTIFICATE)
    ]  # fmt: skip


@needs_proc
@pytest.mark.parametrize("has_memfd_create", [True, False])
def test_key_needs_no_temporary_directory(monkeypatch, has_memfd_create):
    monkeypatch.setattr(tempfile, "tempdir", "/proc/missing")
    if not has_memfd_create:
        monkeypatch.delattr(os, "memfd_create", raising=False)
    load_pair(CERTIFICATE, KEY)
    with pytest.raises(ValueError, match="does not match"):
        load_pair(CERTIFICATE, CA.sign("other")[1])


@pytest.mark.parametrize("form", [PrivateFormat.PKCS8, PrivateFormat.TraditionalOpenSSL])
@pytest.mark.parametrize("key", [rsa_key(), p256_key()], ids=["RSA", "EC"])
def test_all_key_formats_are_accepted(key, form):
    """PKCS#8, PKCS#1 for RSA, SEC 1 for curves."""
    certificate, _ = CA.sign("server.dc1.consul", key=key)
    load_pair(certificate, private(key, form))


def test_key_file_starting_with_ec_parameters_loads():
    """As `openssl ecparam -genkey` writes them."""
    parameters = "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n"
    load_pair(CERTIFICATE, parameters + KEY)


def test_certificate_and_key_may_share_file():
    combined_pem = KEY + CERTIFICATE + CA.pem
    load_pair(combined_pem, combined_pem)


# --- what is refused ------------------------------------------------------------------------------------------------

MIDDLE = Authority("middle", signed_by=CA, make_key=p256_key)
LEAF, LEAF_KEY = MIDDLE.sign("server.dc1.consul")

INVALID_PAIRS = {
    "no file": (None, KEY, "open cert: no such file or directory"),
    "empty": ("", KEY, "cert contains no certificate"),
    "a key instead of a certificate": (KEY, KEY, "cert contains no certificate"),
    "a certificate instead of a key": (CERTIFICATE, CERTIFICATE, "key contains no private key"),
    "half written": (CERTIFICATE[: len(CERTIFICATE) // 2], KEY, "cert is damaged: a PEM block has no END line"),
    "half written chain": (LEAF + MIDDLE.pem[:200], LEAF_KEY, "cert is damaged: a PEM block has no END line"),
    "a byte lost": (CERTIFICATE.replace("\nMI", "\nI", 1), KEY, "a certificate is damaged"),
    "another key": (CERTIFICATE, private(p256_key()), "tls: private key does not match public key"),
    "another kind of key": (CERTIFICATE, private(ed25519_key()), "tls: "),
    "encrypted, PKCS#8": (CERTIFICATE, private(p256_key(), passphrase=b"x"), "the private key in key is encrypted"),
    "encrypted, old form": (
        CERTIFICATE, private(p256_key(), PrivateFormat.TraditionalOpenSSL, b"x"), "the private key in key is encrypted"
    ),
    "chain in the wrong order": (
        MIDDLE.pem + LEAF, LEAF_KEY, "belongs to certificate 2 of the file, which must come first"
    ),
}  # fmt: skip


@pytest.mark.parametrize(("certificate", "key", "text"), INVALID_PAIRS.values(), ids=INVALID_PAIRS)
def test_mismatched_pair_is_rejected_with_reason(certificate, key, text):
    files = {"key": key} | ({"cert": certificate} if certificate is not None else {})
    with pytest.raises(ValueError) as exc_info:
        load_key_pair(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), *read_key_pair("cert", "key", reader(**files)))
    assert text in str(exc_info.value)


@pytest.mark.parametrize(
    ("content", "text"),
    [
        (CA.pem + KEY, "ca contains a private key"),
        (KEY, "ca contains a private key"),
        ("hello", "ca contains no certificate"),
        (b"\x30\x82\x01\x00" * 100, "ca contains no certificate"),
        (CA.pem.replace("\nMI", "\nMJ", 1), "ca contains a damaged certificate"),
    ],
    ids=["CA and key", "key", "text", "DER", "damaged"],
)
def test_ca_file_with_non_certificates_is_rejected_and_not_shown(content, text):
    with pytest.raises(ValueError) as exc_info:
        read_ca_certificates("ca", reader(ca=content))
    assert text in str(exc_info.value)
    assert len(str(exc_info.value)) < 100


def test_unterminated_blocks_are_rejected_quickly():
    with pytest.raises(ValueError, match="ca is damaged"):
        read_ca_certificates("ca", reader(ca="-----BEGIN CERTIFICATE-----\n" * 300_000))


@pytest.mark.parametrize(
    ("key", "cause"),
    [
        ("".join(line for at, line in enumerate(KEY.splitlines(True)) if at != 2), "the private key in key is damaged"),
        (KEY.replace("\nM", "\n*", 1), "the private key in key is damaged"),
        (KEY.replace("PRIVATE", "OPENSSH PRIVATE"), "key contains an OpenSSH key"),
    ],
    ids=["a line is lost", "a character is wrong", "of SSH"],
)
def test_damaged_private_key_is_rejected_with_reason(key, cause):
    with pytest.raises(ValueError, match=cause):
        load_pair(CERTIFICATE, key)
