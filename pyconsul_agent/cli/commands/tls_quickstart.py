"""`tls quickstart`: creates all the files needed to verify every connection, in one directory per kind of machine."""

from __future__ import annotations

import datetime
import os
import shlex
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from pyconsul_agent.cli.certificates import Pair, Refused, make_authority, sign
from pyconsul_agent.cli.command import Command, Context
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.env.pem import plain_text

AUTHORITY_DAYS = 1825
KINDS = ("server", "client", "cli")
CERTIFICATE, KEY, AUTHORITY = "cert.pem", "key.pem", "ca.pem"

SETTINGS = """\
# Made by `tls quickstart`. Calls to servers and HTTPS need a certificate at both ends.
ports {{ https = 8501 }}
tls {{
  defaults {{
    ca_file   = {ca}
    cert_file = {certificate}
    key_file  = {key}
    verify_incoming = true
    verify_outgoing = true
  }}
  internal_rpc {{ verify_server_hostname = true }}
}}
auto_reload_config = true
"""
VARIABLES = """\
# Made by `tls quickstart`: `. {here}` and the command line talks HTTPS.
export CONSUL_HTTP_ADDR=https://127.0.0.1:8501
export CONSUL_CACERT={ca}
export CONSUL_CLIENT_CERT={certificate}
export CONSUL_CLIENT_KEY={key}
"""


def run_quickstart(context: Context, arguments: Sequence[str]) -> int:
    """Create the directory, or renew the certificates in it."""
    folder = Path(context.text("out")).absolute()
    renew = context.on("renew")
    if folder.exists() and not renew:
        return context.complain(f"{folder} already exists; use -renew to create new certificates in it")
    try:
        authority = (
            _old_authority(folder) if renew else make_authority(days=AUTHORITY_DAYS, domain=context.text("domain"))
        )
        names = _names(context, folder / "server" / CERTIFICATE)
        made = {kind: sign(kind, *authority, days=context.number("days"), **names) for kind in KINDS}
        ends, authority_ends = _end(made["server"][0]), _end(authority[0])
        if not renew:
            _write_authority(folder / "ca", authority)
        for kind, pair in made.items():
            _write_kind(context, folder / kind, kind, authority[0], pair)
    except (Refused, ValueError) as error:
        return context.complain(str(error))
    except OSError as error:
        return context.complain(f"open {error.filename}: {(error.strerror or '').lower()}")
    installed = Path(context.text("installed")) if context.text("installed") else None
    context.say(_renewed(folder, ends.date()) if renew and not installed else _summary(folder, installed, ends.date()))
    if ends == authority_ends:
        context.say(
            "Their CA expires on the same date: replace it before then (docs/guides/tls.md#replacing-the-authority)."
        )
    return 0


def _old_authority(folder: Path) -> Pair:
    certificate, key = (folder / "ca" / AUTHORITY).read_bytes(), (folder / "ca" / KEY).read_bytes()
    if (ends := _end(certificate)) <= datetime.datetime.now(datetime.UTC):
        raise Refused(f"the CA expired on {ends.date()}: create a new directory, without -renew")
    return certificate, key


def _end(certificate: bytes) -> datetime.datetime:
    from pyconsul_agent.env.issuing import load_certificate

    return load_certificate(plain_text(certificate)).not_valid_after_utc.astimezone()


def _names(context: Context, earlier: Path) -> dict[str, Any]:
    """Return the arguments for `sign` from the flags, defaulting to those of the `earlier` server certificate."""
    from cryptography import x509

    from pyconsul_agent.env.issuing import extension, load_certificate

    flags = {"datacenter": "dc", "domain": "domain", "dns": "additional-dnsname", "addresses": "additional-ipaddress"}
    names: dict[str, Any] = {key: context.values[flag] or "" for key, flag in flags.items()}
    if earlier.exists():
        found = load_certificate(plain_text(earlier.read_bytes()))
        own = found.subject.rfc4514_string().removeprefix("CN=")
        others = extension(found, x509.SubjectAlternativeName) or x509.SubjectAlternativeName([])
        datacenter, _, domain = own.removeprefix("server.").partition(".")
        kept = {
            "datacenter": datacenter,
            "domain": domain,
            "dns": [each for each in others.get_values_for_type(x509.DNSName) if each not in (own, "localhost")],
            "addresses": [each for each in map(str, others.get_values_for_type(x509.IPAddress)) if each != "127.0.0.1"],
        }
        names |= {key: value for key, value in kept.items() if flags[key] not in context.given}
    return names


def _write_authority(folder: Path, authority: Pair) -> None:
    folder.parent.mkdir(parents=True)
    folder.mkdir(mode=0o700)
    _write(folder / KEY, authority[1], 0o600)
    _write(folder / AUTHORITY, authority[0], 0o644)


def _write_kind(context: Context, folder: Path, kind: str, ca: bytes, pair: Pair) -> None:
    """Write the files for one kind of machine, with settings that refer to their installed paths."""
    folder.mkdir(exist_ok=True, mode=0o755)
    _write(folder / KEY, pair[1], 0o600)
    _write(folder / CERTIFICATE, pair[0], 0o644)
    _write(folder / AUTHORITY, ca, 0o644)
    at = folder if kind == "cli" or not context.text("installed") else Path(context.text("installed"))
    places = {"ca": str(at / AUTHORITY), "certificate": str(at / CERTIFICATE), "key": str(at / KEY)}
    if kind == "cli":
        quoted = {name: shlex.quote(path) for name, path in places.items()}
        _write(folder / "env", VARIABLES.format(here=shlex.quote(str(folder / "env")), **quoted).encode(), 0o644)
    elif context.text("installed") or not (folder / "tls.hcl").exists():  # a renewal leaves the settings alone
        quoted = {name: _hcl(path) for name, path in places.items()}
        _write(folder / "tls.hcl", SETTINGS.format(**quoted).encode(), 0o644)


def _hcl(path: str) -> str:
    escaped = path.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'


def _write(path: Path, data: bytes, mode: int) -> None:
    """Write a file atomically. A key is never readable by others, even briefly."""
    descriptor, temporary = tempfile.mkstemp(dir=path.parent)  # its mode is 0600
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
        os.chmod(temporary, mode)
        os.replace(temporary, path)
    except BaseException:
        os.unlink(temporary)
        raise


def _renewed(folder: Path, ends: datetime.date) -> str:
    return (
        f"New certificates are in {folder}/server, client and cli; the agents' settings are unchanged.\nCopy them "
        f"over the old ones, and running agents reload them. They expire on {ends}."
    )


def _summary(folder: Path, installed: Path | None, ends: datetime.date) -> str:
    copied = f", to {installed}" if installed else ", to the same place"
    return f"""\
==> {folder}/server  copy it to each server{copied}
==> {folder}/client  copy it to each other agent{copied}
==> {folder}/cli     for users of the command line
==> {folder}/ca      signs more certificates: keep it safe, and do not copy it

Start each agent with one more option:
    -config-file={installed or folder / "server"}/tls.hcl{"" if installed else "     (others: client/tls.hcl)"}
Then, for the command line:
    . {folder}/cli/env

The certificates expire on {ends}. Agents warn weeks in advance. `tls quickstart -renew` creates new ones.
Copy them over the old ones, and running agents reload them."""


QUICKSTART = Command(
    "consul tls quickstart [options]",
    "Creates a CA, certificates and configuration for a cluster that verifies every connection and uses HTTPS.",
    run_quickstart,
    (
        Flag("additional-dnsname", "strings", "Additional DNS name of the agents. May be given several times."),
        Flag("additional-ipaddress", "strings", "Additional IP address of the agents. May be given several times."),
        Flag("days", "int", "How long the certificates are valid.", 365),
        Flag("dc", "string", "Datacenter.", "dc1"),
        Flag("domain", "string", "Domain of the cluster.", "consul"),
        Flag(
            "installed",
            "string",
            "Directory where the files will be installed on the agents. Defaults to where they are created.",
        ),
        Flag("out", "string", "Directory to create.", "consul-tls"),
        Flag("renew", "bool", "Issue new certificates from the existing CA, with the same names and paths."),
    ),
)
