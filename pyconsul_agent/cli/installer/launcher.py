"""The launcher that stands in for Consul's program, and names the release that runs in Consul's unit.

This module needs only the standard library, so that `scripts/install` can use it from a bare checkout.
"""

from __future__ import annotations

import os
from pathlib import Path

from pyconsul_agent.cli import switched
from pyconsul_agent.cli.installer import download_copy, releases
from pyconsul_agent.env.download import python_option

LAUNCHER = Path("/opt/pyconsul/consul")
"""The launcher that the unit mounts over Consul's program, and that no installer of Consul knows.

The unit's hooks can change it, or give it to the agent's user. So root never runs it, and takes no path from it.
"""
INTERPRETER = "libexec/consul"
"""A link to a release's Python. Its name lets `pidof consul` find the agent."""
_LAUNCHER_MARKER = (
    "# Written by pyconsul, in the place of Consul's program. `pyconsul install -remove` puts that back.\n"
)
_LINE_BYTES_MAX = 4096


def launched_release() -> Path | None:
    """Return the release that the launcher runs, if there is a launcher. Raises OSError.

    The launcher only selects among root's releases. If it names none of them, that of the `pyconsul` command counts.
    """
    try:
        with LAUNCHER.open("rb") as file:
            first_line = os.fsdecode(file.readline(_LINE_BYTES_MAX))
    except FileNotFoundError:
        return None
    links = (link for depth in ("", "*/", "releases/*/") for link in releases.INSTALL_DIR.glob(depth + INTERPRETER))
    named_releases = (link.parent.parent for link in links if first_line.startswith(f"#!{link} "))
    return next(named_releases, None) or releases.linked_environment()


def is_launcher(path: Path) -> bool:
    """Return whether a path has our launcher, and not a program that an installer has put there. Raises OSError."""
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return _LAUNCHER_MARKER.encode() in file.read(_LINE_BYTES_MAX)


def make_interpreter(release: Path) -> Path:
    """Give a release the link that its launcher needs, and return it. Raises OSError."""
    interpreter = release / INTERPRETER
    if not interpreter.is_symlink():
        interpreter.parent.mkdir(exist_ok=True)
        interpreter.parent.chmod(0o755)
        interpreter.symlink_to("../bin/python")
        switched.sync_directories(interpreter.parent, release)
    return interpreter


def write_launchers(machine: switched.Machine, release: Path, *, spares_consul: bool = False) -> None:
    """Let the unit, and the `consul` command, run this release. Raises OSError.

    Consul's path gets a regular file, because `cp` and `chown` would follow a link into the release. With
    `spares_consul`, a program that an installer has put there stays.
    """
    text = f"#!{make_interpreter(release)} {python_option(release)}\n{_LAUNCHER_MARKER}{download_copy.COMMAND_SOURCE}"
    program = Path(machine.program)
    if not (spares_consul and program.exists() and not is_launcher(program)):
        switched.write_file(program, text, mode=0o755)
    switched.write_file(LAUNCHER, text, mode=0o755)
