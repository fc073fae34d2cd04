"""`tls ca create` and `tls cert create`: create a CA for agents, and certificates signed by that CA."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from pyconsul_agent.cli.certificates import Refused, make_authority, sign
from pyconsul_agent.cli.command import Command, Context
from pyconsul_agent.cli.failures import fail_on_os_error
from pyconsul_agent.cli.flags import Flag
from pyconsul_agent.env.durable import create_files

NAMES_MAX = 10_000
SERVER_WARNING = """==> WARNING: Server Certificates grants authority to become a
    server and access all state in the cluster including root keys
    and all ACL tokens. Do not distribute them to production hosts
    that are not server nodes. Store them as securely as CA keys."""


# --- ca ------------------------------------------------------------------------------------------------------------


def run_ca_create(context: Context, arguments: Sequence[str]) -> int:
    """Create a CA in the current directory."""
    domain = context.text("domain")
    certificate, key = f"{domain}-agent-ca.pem", f"{domain}-agent-ca-key.pem"
    for name in (certificate, key):
        if os.path.lexists(name):
            return context.print_error(f"{name} already exists.")
    constraints = context.flag_values("additional-name-constraint")
    if constraints and not context.on("name-constraint"):
        return context.print_error("-additional-name-constraint requires -name-constraint")
    permitted_domains = [*constraints, domain, "localhost"] if context.on("name-constraint") else []
    try:
        cert_pem, key_pem = make_authority(
            days=context.number("days"),
            domain=domain,
            common_name=context.text("common-name"),
            cluster_id=context.text("cluster-id"),
            permitted_domains=permitted_domains,
        )
    except (Refused, ValueError) as error:
        return context.print_error(str(error))
    save_new(context, [(certificate, cert_pem, 0o644), (key, key_pem, 0o600)])
    return 0


# --- cert ----------------------------------------------------------------------------------------------------------


def run_cert_create(context: Context, arguments: Sequence[str]) -> int:
    """Create a certificate signed by the CA in the current directory."""
    for flag, description in (("ca", "the ca"), ("key", "the key")):
        if not context.text(flag):
            return context.print_error(f"Please provide {description}")
    kinds = [kind for kind in ("server", "client", "cli") if context.on(kind)]
    if len(kinds) != 1:
        return context.print_error("Please provide either -server, -client, or -cli")
    kind = kinds[0]
    domain = context.text("domain")
    if context.text("node") and kind != "server":
        return context.print_error("-node requires -server")
    certificate, key = _unused_file_names(f"{context.text('dc')}-{kind}-{domain}")
    if not certificate:
        return context.print_error("Could not find a filename that doesn't already exist")
    ca_name = context.text("ca").replace("#DOMAIN#", domain, 1)
    ca_key_name = context.text("key").replace("#DOMAIN#", domain, 1)
    with fail_on_os_error("Error reading CA: "):
        ca = Path(ca_name).read_bytes()
    with fail_on_os_error("Error reading CA key: "):
        ca_key = Path(ca_key_name).read_bytes()
    if kind == "server":
        context.print_line(SERVER_WARNING)
    context.print_line(f"==> Using {ca_name} and {ca_key_name}")
    try:
        cert_pem, key_pem = sign(
            kind,
            ca,
            ca_key,
            days=context.number("days"),
            datacenter=context.text("dc"),
            domain=domain,
            node=context.text("node"),
            dns=context.flag_values("additional-dnsname"),
            addresses=context.flag_values("additional-ipaddress"),
        )
    except (Refused, ValueError) as error:
        return context.print_error(str(error))
    save_new(context, [(certificate, cert_pem, 0o644), (key, key_pem, 0o600)])
    return 0


def _unused_file_names(prefix: str) -> tuple[str, str]:
    for number in range(NAMES_MAX + 1):
        certificate, key = f"{prefix}-{number}.pem", f"{prefix}-{number}-key.pem"
        if not os.path.lexists(certificate) and not os.path.lexists(key):
            return certificate, key
    return "", ""


# --- both ----------------------------------------------------------------------------------------------------------


def save_new(context: Context, files: Sequence[tuple[str, bytes, int]]) -> None:
    """Create all of these files or none, and overwrite none. Each is given as its name, content and mode."""
    with fail_on_os_error():
        create_files(files)
    for name, _, _ in files:
        context.print_line(f"==> Saved {name}")


CA_CREATE = Command(
    "consul tls ca create [options]",
    "Creates a CA for agent certificates, as two files in the current directory.",
    run_ca_create,
    (
        Flag(
            "additional-name-constraint",
            "strings",
            "Additional domain that the CA may sign for; needs -name-constraint. May be given several times.",
        ),
        Flag("cluster-id", "string", "Cluster ID to include in the certificate."),
        Flag("common-name", "string", "Common name. Defaults to a name that includes the serial number."),
        Flag("days", "int", "Number of days that the certificate is valid.", 1825),
        Flag("domain", "string", "Domain of the cluster.", "consul"),
        Flag(
            "name-constraint",
            "bool",
            "Restrict the CA to signing for the domain, localhost and any additional domains.",
        ),
    ),
)
CERT_CREATE = Command(
    "consul tls cert create [options]",
    "Creates a certificate for an agent or the command line, as two files in the current directory.",
    run_cert_create,
    (
        Flag("additional-dnsname", "strings", "Additional DNS name. May be given several times."),
        Flag("additional-ipaddress", "strings", "Additional IP address. May be given several times."),
        Flag("ca", "string", "Path of the CA certificate.", "#DOMAIN#-agent-ca.pem"),
        Flag("cli", "bool", "Create a certificate for the CLI."),
        Flag("client", "bool", "Create a certificate for a client agent."),
        Flag("days", "int", "Number of days that the certificate is valid.", 365),
        Flag("dc", "string", "Datacenter to use in the certificate's name.", "dc1"),
        Flag("domain", "string", "Domain to use in the certificate's name.", "consul"),
        Flag("key", "string", "Path of the CA's private key.", "#DOMAIN#-agent-ca-key.pem"),
        Flag("node", "string", "A server's node name, to include as an additional DNS name."),
        Flag("server", "bool", "Create a certificate for a server agent."),
    ),
)
