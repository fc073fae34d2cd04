"""Restarts a script under a supported Python. This module and the scripts that call it also parse on Python 3.6."""

import os
import shutil
import subprocess
import sys

REQUIRED = "3.15"
"""The version that is tested. Later ones are accepted too."""
OLDEST = tuple(map(int, REQUIRED.split(".")))


def use_supported_python() -> None:
    """Return if this Python is recent enough. Otherwise replace this process with one that is, or exit."""
    if sys.version_info >= OLDEST:
        return
    python = shutil.which(f"python{REQUIRED}")
    if python and _is_supported(python):
        os.execv(python, [python, *sys.argv])
    current = ".".join(map(str, sys.version_info[:2]))
    sys.exit(
        f"{sys.argv[0]}: Python {REQUIRED} or newer is needed; this is {current}, and PATH has no python{REQUIRED}"
    )


def _is_supported(python: str) -> bool:
    """Run the program, because pyenv and asdf also put shims for inactive versions into PATH."""
    command = [python, "-c", f"import sys; sys.exit(sys.version_info < {OLDEST})"]
    return subprocess.call(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) == 0
