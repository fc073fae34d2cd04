"""Imitates macOS when on PYTHONPATH: removes Linux-only calls and 127.0.0.2, and allows only 256 descriptors."""

import errno
import os
import resource
import select
import socket
import sys
import time

LINUX_ONLY = {
    os: "O_PATH O_TMPFILE pidfd_open memfd_create eventfd pipe2 fdatasync posix_fadvise",
    select: "epoll",
    socket: "IP_PKTINFO TCP_KEEPIDLE TCP_USER_TIMEOUT SO_PEERCRED",
    time: "CLOCK_BOOTTIME",
}


def refuse_other_loopback_addresses(event, arguments):
    if event == "socket.bind" and isinstance(arguments[1], tuple):
        host = arguments[1][0]
        if host.startswith("127.") and host != "127.0.0.1":
            raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))


for module, names in LINUX_ONLY.items():
    for name in names.split():
        vars(module).pop(name, None)
for name in ("selectors", "uvloop"):  # selectors has already detected epoll; uvloop is installed on Linux only
    sys.modules.pop(name, None)
sys.modules["uvloop"] = None
sys.addaudithook(refuse_other_loopback_addresses)
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
