"""Reads the facts about a container that determine how it starts."""

from __future__ import annotations

import fcntl
import grp
import os
import pwd
import shutil
import socket
import stat
import struct
from collections.abc import Collection, Mapping

from pyconsul_agent.cli.container.local_config import is_copy
from pyconsul_agent.cli.failures import Failure

# The bits of capabilities(7).
DAC_OVERRIDE = 1 << 1
SETGID = 1 << 6
SETUID = 1 << 7
NET_BIND_SERVICE = 1 << 10

SIOCGIFADDR = 0x8915
RTF_GATEWAY = 2
FALLBACK_GATEWAY = "172.17.42.1"
"""The address of Docker's bridge at the time of progrium/consul."""


class Host:
    """Provides the facts about the container that `make_plan` needs. Tests substitute a fake."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self.environ = environ
        self.uid = os.geteuid()
        self.groups = {os.getegid(), *os.getgroups()}
        self.is_init = os.getpid() == 1
        # The container's command is PID 1, or the child of the init process that `docker run --init` adds.
        self.is_main_process = self.is_init or (os.getppid() == 1 and os.getpgrp() == os.getpid())
        self.working_dir = os.getcwd()
        self.capabilities = _capabilities()

    def user(self, name: str) -> tuple[int, int]:
        """Return a user's uid and gid. Raises Failure."""
        try:
            account = pwd.getpwnam(name)
        except KeyError:
            raise Failure(f"no user {name} in this image (PYCONSUL_RUN_AS)") from None
        return account.pw_uid, account.pw_gid

    def id_from_variable(self, variable: str, default: int) -> int:
        """Return the ID that CONSUL_UID or CONSUL_GID gives as a number or a name. Raises Failure."""
        value = self.environ.get(variable)
        if not value:
            return default
        if value.isdecimal():
            return int(value)
        try:
            if variable == "CONSUL_UID":
                return pwd.getpwnam(value).pw_uid
            return grp.getgrnam(value).gr_gid
        except KeyError:
            raise Failure(f"{variable}={value} is neither a number nor a name in this image") from None

    def denies(self, path: str, access: int, uid: int, groups: Collection[int]) -> bool:
        """Return whether a file exists, and its mode denies a user the access, such as `os.R_OK`."""
        try:
            status = os.stat(path)
        except OSError:
            return False
        return not mode_permits(status, access, uid, groups)

    def interface_address(self, name: str) -> str:
        """Return the first IPv4 address of a network interface. Raises Failure."""
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            try:
                response = fcntl.ioctl(sock.fileno(), SIOCGIFADDR, struct.pack("256s", name.encode()[:15]))
            except OSError:
                available = ", ".join(other for _, other in socket.if_nameindex())
                raise Failure(f"interface {name} has no IPv4 address; available interfaces: {available}") from None
        return socket.inet_ntoa(response[20:24])

    def config_texts(self, directory: str) -> dict[str, str]:
        """Return the contents of a directory's configuration files by name, without a copy of CONSUL_LOCAL_CONFIG."""
        contents = {}
        try:
            for name in sorted(os.listdir(directory)):
                path = os.path.join(directory, name)
                if name.endswith((".json", ".hcl")) and not is_copy(path):
                    with open(path, encoding="utf-8", errors="replace") as file:
                        contents[name] = file.read()
        except OSError:
            return contents  # the agent will report any file that it cannot read
        return contents

    def resolver_config(self) -> str:
        """Return the text of resolv.conf, which is empty if there is no such file."""
        try:
            with open("/etc/resolv.conf", encoding="utf-8", errors="replace") as file:
                return file.read()
        except OSError:
            return ""

    def has_address(self, address: str) -> bool:
        """Return whether an IP address belongs to one of the container's interfaces."""
        try:
            with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as sock:
                sock.bind((address, 0))
        except OSError:
            return False
        return True

    def owner_unless_empty(self, directory: str) -> tuple[int, int] | None:
        """Return a directory's uid and gid, or None if it is empty or missing."""
        try:
            status = os.stat(directory)
            is_empty = not os.listdir(directory)
        except PermissionError:  # root may lack the capability to look into a private directory, which is then in use
            is_empty = not os.path.isdir(directory)
        except OSError:
            return None
        return None if is_empty else (status.st_uid, status.st_gid)

    def exists(self, path: str) -> bool:
        return os.path.exists(path)

    def is_read_only(self, path: str) -> bool:
        try:
            return bool(os.statvfs(path).f_flag & os.ST_RDONLY)
        except PermissionError:
            return True

    def is_program(self, name: str) -> bool:
        return shutil.which(name) is not None

    def socket_group(self, path: str) -> int | None:
        """Return the group ID of the socket at `path`, or None if there is no socket."""
        try:
            status = os.stat(path)
        except OSError:
            return None
        return status.st_gid if stat.S_ISSOCK(status.st_mode) else None

    def gateway(self) -> str:
        """Return the address of the default gateway."""
        with open("/proc/net/route", encoding="ascii") as file:
            for line in file.read().splitlines()[1:]:
                fields = line.split()
                if fields[1] == "00000000" and int(fields[3], 16) & RTF_GATEWAY:
                    return socket.inet_ntoa(struct.pack("<L", int(fields[2], 16)))
        return FALLBACK_GATEWAY


def mode_permits(status: os.stat_result, access: int, uid: int, groups: Collection[int]) -> bool:
    """Return whether a file's mode gives a user the access, such as `os.W_OK | os.X_OK`."""
    if status.st_uid == uid:
        needed_mode = access << 6
    elif status.st_gid in groups:
        needed_mode = access << 3
    else:
        needed_mode = access
    return status.st_mode & needed_mode == needed_mode


def _capabilities() -> int:
    with open("/proc/self/status", encoding="ascii", errors="replace") as file:
        lines = dict(line.split(":", 1) for line in file if ":" in line)
    return int(lines["CapEff"], 16) & int(lines["CapBnd"], 16)
