"""`tls quickstart`: all that a cluster needs to verify every connection, in one folder for each kind of machine."""

from __future__ import annotations

import datetime
import os
import shlex
import tempfile
from collections.abc import Sequence
from pathlib import Path

from pyconsul_agent.cli.certificates import Pair, Refused, make_authority, sign
from pyconsul_agent.cli.command import Command, Context
from pyconsul_agent.cli.flags import Flag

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
    """Make the folder, or new certificates in it."""
    folder = Path(context.text("out")).absolute()
    renew = context.on("renew")
    if folder.exists() and not renew:
        return context.complain(f"{folder} exists already; -renew makes new certificates in it")
    try:
        authority = (
            _old_authority(folder) if renew else make_authority(days=AUTHORITY_DAYS, domain=context.text("domain"))
        )
        made = {kind: _signed(context, kind, authority) for kind in KINDS}
        if not renew:
            _write_authority(folder / "ca", authority)
        for kind, pair in made.items():
            _write_kind(context, folder / kind, kind, authority[0], pair)
    except (Refused, ValueError) as error:
        return context.complain(str(error))
    except OSError as error:
        return context.complain(f"open {error.filename}: {(error.strerror or '').lower()}")
    ends = datetime.date.today() + datetime.timedelta(days=context.number("days"))
    context.say(_summary(folder, Path(context.text("installed")) if context.text("installed") else None, ends))
    return 0


def _old_authority(folder: Path) -> Pair:
    return (folder / "ca" / AUTHORITY).read_bytes(), (folder / "ca" / KEY).read_bytes()


def _write_authority(folder: Path, authority: Pair) -> None:
    folder.parent.mkdir(parents=True)
    folder.mkdir(mode=0o700)
    _write(folder / KEY, authority[1], 0o600)
    _write(folder / AUTHORITY, authority[0], 0o644)


def _signed(context: Context, kind: str, authority: Pair) -> Pair:
    return sign(
        kind, *authority,
        days=context.number("days"), datacenter=context.text("dc"), domain=context.text("domain"),
        dns=context.several("additional-dnsname"), addresses=context.several("additional-ipaddress"),
    )  # fmt: skip


def _write_kind(context: Context, folder: Path, kind: str, ca: bytes, pair: Pair) -> None:
    """What a machine of one kind needs, its settings naming the places where it will have them."""
    folder.mkdir(exist_ok=True, mode=0o755)
    _write(folder / KEY, pair[1], 0o600)
    _write(folder / CERTIFICATE, pair[0], 0o644)
    _write(folder / AUTHORITY, ca, 0o644)
    at = folder if kind == "cli" or not context.text("installed") else Path(context.text("installed"))
    places = {"ca": str(at / AUTHORITY), "certificate": str(at / CERTIFICATE), "key": str(at / KEY)}
    if kind == "cli":
        quoted = {name: shlex.quote(path) for name, path in places.items()}
        _write(folder / "env", VARIABLES.format(here=shlex.quote(str(folder / "env")), **quoted).encode(), 0o644)
    else:
        quoted = {name: _hcl(path) for name, path in places.items()}
        _write(folder / "tls.hcl", SETTINGS.format(**quoted).encode(), 0o644)


def _hcl(path: str) -> str:
    escaped = path.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'


def _write(path: Path, data: bytes, mode: int) -> None:
    """Whole or not at all; a key is at no time readable by others."""
    descriptor, temporary = tempfile.mkstemp(dir=path.parent)  # its mode is 0600
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
        os.chmod(temporary, mode)
        os.replace(temporary, path)
    except BaseException:
        os.unlink(temporary)
        raise


def _summary(folder: Path, installed: Path | None, ends: datetime.date) -> str:
    copied = f", to {installed}" if installed else ", to the same place"
    return f"""\
==> {folder}/server  copy it to each server{copied}
==> {folder}/client  copy it to each other agent{copied}
==> {folder}/cli     for those who use the command line
==> {folder}/ca      signs further certificates: keep it safe, copy it nowhere

Start each agent with one option more:
    -config-file={installed or folder / "server"}/tls.hcl{"" if installed else "     (others: client/tls.hcl)"}
Then, for the command line:
    . {folder}/cli/env

The certificates end on {ends}. Agents say so weeks ahead. `tls quickstart -renew` makes new ones;
copied over the old ones, they are taken while the agents run."""


QUICKSTART = Command(
    "consul tls quickstart [options]",
    "Makes an authority, certificates and settings for a cluster that verifies every connection and talks HTTPS.",
    run_quickstart,
    (
        Flag("additional-dnsname", "strings", "Further DNS name of the agents. May be given several times."),
        Flag("additional-ipaddress", "strings", "Further address of the agents. May be given several times."),
        Flag("days", "int", "How long the certificates are valid.", 365),
        Flag("dc", "string", "Datacenter.", "dc1"),
        Flag("domain", "string", "Domain of the cluster.", "consul"),
        Flag("installed", "string", "Folder in which the agents will find their files; unset, where they are made."),
        Flag("out", "string", "Folder to make.", "consul-tls"),
        Flag("renew", "bool", "Make new certificates of the authority that is there."),
    ),
)  # fmt: skip
