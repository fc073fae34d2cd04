"""The trial of `install -from-consul`: a program that does in Consul's unit what an agent does at its start.

It runs next to Consul, as the unit's `ExecReload`. It opens no port and none of Consul's data, and its last line of
output says what has failed. Its arguments are Consul's process ID, working directory, user ID and group IDs.
"""

from __future__ import annotations

import asyncio
import ctypes
import errno
import importlib
import os
import socket
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

from pyconsul_agent.cli.commands import agent
from pyconsul_agent.cli.flags import parse
from pyconsul_agent.config.options import Options
from pyconsul_agent.env.loops import loop_factory
from pyconsul_agent.env.real import real_env

EXIT_NO_UNIX_SOCKETS = 3
"""The exit code if the agent can run, but cannot pass its sockets on in a restart."""


def _read_options(pid: str) -> Options:
    words = os.fsdecode(Path("/proc", pid, "cmdline").read_bytes()).split("\0")[:-1]
    values, _ = parse(agent.FLAGS, words[words.index("agent", 1) + 1 :])
    return agent.build_options(agent.sources_from_flags(values, os.environ), real_env())


async def _try_threads() -> None:
    await asyncio.to_thread(ctypes.CDLL, None)


def _try_storage(data_dir: str) -> None:
    with (
        tempfile.TemporaryDirectory(prefix=".pyconsul-trial-", dir=data_dir) as folder,
        closing(sqlite3.connect(f"{folder}/log.sqlite")) as database,
    ):
        database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE log (entry)")


def _can_open_sockets() -> bool:
    """Raise OSError without the sockets for the network, and return whether there are Unix sockets too."""
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        socket.socket(socket.AF_INET, kind).close()
    try:
        socket.socket(socket.AF_UNIX).close()
    except OSError as error:
        if error.errno != errno.EAFNOSUPPORT:
            raise
        return False
    return True


def main(pid: str, working_dir: str, uid: str, gid: str, *groups: str) -> int:
    """Try each kind of thing that an agent needs, and return the exit code. Any error ends the program."""
    if os.geteuid() == 0 != int(uid):  # a wrapper gives up root
        os.setgroups(list(map(int, groups)))
        os.setgid(int(gid))
        os.setuid(int(uid))
    os.chdir(working_dir)
    importlib.import_module("pyconsul_agent.app.process")
    subprocess.run([sys.executable, "-I", "-S", "-c", ""], check=True)
    asyncio.run(_try_threads(), loop_factory=loop_factory())
    _try_storage(_read_options(pid).data_dir)
    return 0 if _can_open_sockets() else EXIT_NO_UNIX_SOCKETS


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
