"""Creates the certificates for the TLS scenarios, and summarizes the certificates that agents issue."""

from __future__ import annotations

import re
import subprocess
import tempfile
from datetime import datetime
from pathlib import Path
from typing import Any

from tests.support.certificates import Authority, p256_key

HOURS_OF_YEAR = 8766
YEARS_FROM_HOURS = 8760


def openssl(*arguments: str, text: str = "") -> str:
    """Run openssl and return its output, including its error messages if it fails."""
    done = subprocess.run(["openssl", *arguments], input=text, capture_output=True, text=True)
    return done.stdout + (done.stderr if done.returncode else "")


def make_files(folder: Path, address: str) -> None:
    """Write `NAME.pem` and `NAME-key.pem` files to a new directory.

    `other-ca` signs `stranger`, and `ca` signs the rest.
    """
    folder.mkdir()
    our_ca, other = (Authority(name, make_key=p256_key) for name in ("Test ca", "Test other-ca"))
    pairs = {
        "ca": (our_ca.pem, our_ca.key_pem),
        "other-ca": (other.pem, other.key_pem),
        "server": our_ca.sign("server.dc1.consul", "localhost", address),
        "renewed": our_ca.sign("server.dc1.consul", "localhost", address, "renewed.example"),
        "client": our_ca.sign("client.dc1.consul", "localhost", address),
        "stranger": other.sign("server.dc1.consul", "localhost", address),
    }
    for name, (certificate, key) in pairs.items():
        (folder / f"{name}.pem").write_text(certificate)
        (folder / f"{name}-key.pem").write_text(key)


def describe(pem: str, roots: str = "", key: str = "") -> dict[str, Any]:
    """Summarize the first certificate in `pem`. The others must chain to `roots`, and `key` must match."""
    text = openssl("x509", "-noout", "-text", "-nameopt", "RFC2253", text=pem)
    if "Subject:" not in text:
        return {"error": "no certificate", "detail": pem[:200]}
    begin, end = (datetime.strptime(date, "%b %d %H:%M:%S %Y") for date in re.findall(r"Not \w+ ?: (.*) GMT", text))
    hours = round((end - begin).total_seconds() / 3600)
    description: dict[str, Any] = {
        "subject": re.findall(r"Subject: ?(.*)", text)[0],
        "issuer": re.findall(r"Issuer: ?(.*)", text)[0],
        "lifetime": f"{hours}h" if hours <= YEARS_FROM_HOURS else f"{round(hours / HOURS_OF_YEAR)} years",
        "key": " ".join(re.findall(r"Public Key Algorithm: (.*)\n +Public-Key: \((.*)\)", text)[0]),
        "signature": re.findall(r"Signature Algorithm: (.*)", text)[0],
    }
    for name, critical, value in re.findall(r"X509v3 ((?!ext)[\w ]+): ?(critical)?\n +(.*)", text):
        if "Identifier" not in name:
            description[name.lower() + (" (critical)" if critical else "")] = value
    description["certificates"] = pem.count("BEGIN CERTIFICATE")
    if roots:
        description["verified"] = _verify_chain(pem, roots)
    if key:
        description["key fits"] = openssl("pkey", "-pubout", text=key) == openssl("x509", "-noout", "-pubkey", text=pem)
    return description


def _verify_chain(pem: str, roots: str) -> str:
    with tempfile.TemporaryDirectory() as folder:
        leaf, roots_file = Path(folder, "leaf"), Path(folder, "roots")
        leaf.write_text(pem)
        roots_file.write_text(roots)
        output = openssl("verify", "-CAfile", str(roots_file), "-untrusted", str(leaf), str(leaf))
    return "yes" if ": OK" in output else re.findall(r"error \d+ .*: (.*)", output)[0]
