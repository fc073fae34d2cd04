"""Checks the prerequisites for `install -register-containers`: access to the Docker socket, and an ACL token."""

from __future__ import annotations

import grp
import stat
from pathlib import Path

from pyconsul_agent.agent.token_file import load_tokens
from pyconsul_agent.cli.failures import Failure, fail_on_error
from pyconsul_agent.cli.installer import systemd
from pyconsul_agent.config.options import Options
from pyconsul_agent.env.base import Files
from pyconsul_agent.errors import ConfigError

DOCKER_SOCKET = Path("/var/run/docker.sock")
ERROR_PREFIX = "Error: -register-containers would register nothing"


def docker_group(options: Options, files: Files) -> str:
    """Return the group that the service must join to use Docker, or "" if none is needed.

    Raises Failure if the service would be unable to register containers.
    """
    if not options.register_containers:
        return ""
    _require_token(options, files)
    if "DOCKER_HOST=" in systemd.unit_property("Environment"):
        return ""
    try:
        status = DOCKER_SOCKET.stat()
    except OSError as error:
        advice = f"start Docker, or set DOCKER_HOST with `systemctl edit {systemd.NAME}`"
        raise Failure(f"{ERROR_PREFIX}: {DOCKER_SOCKET}: {error.strerror}; {advice}") from None
    if status.st_mode & stat.S_IWOTH:
        return ""
    if status.st_gid == 0 or not status.st_mode & stat.S_IWGRP:
        raise Failure(f"{ERROR_PREFIX}: only root may use {DOCKER_SOCKET}; create the group docker, and restart Docker")
    try:
        return grp.getgrgid(status.st_gid).gr_name
    except KeyError:
        return str(status.st_gid)


def _require_token(options: Options, files: Files) -> None:
    if not options.acl.enabled or options.acl.default_policy != "deny":
        return
    tokens = options.acl.tokens
    if tokens.config_file_service_registration or tokens.default:
        return
    with fail_on_error("Error", ConfigError):
        saved_tokens = load_tokens(files, options.data_dir) if options.acl.enable_token_persistence else {}
    if "registration" in saved_tokens or "default" in saved_tokens:
        return
    raise Failure(
        f"{ERROR_PREFIX}: ACLs deny the registrations. In /etc/pyconsul.d, set "
        "acl.tokens.config_file_service_registration "
        "to a token with service:write. For a new cluster, install without this flag first"
    )
