"""Finds the lock file of a release's source, and describes how an installation departs from it.

Like `releases`, this module needs only the standard library.
"""

from __future__ import annotations

import re
import tarfile
import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from pyconsul_agent.cli.failures import Failure

LOCK_PATH = "requirements/runtime.txt"
UNPINNED_ADVICE = "-unpinned installs the newest compatible versions instead"
_MEMBER_PATTERN = re.compile(rf"(?:\./)?(?:[^/]+/)?{re.escape(LOCK_PATH)}")
"""The lock file in a source archive, with or without a top-level directory."""


def read_lock(requirement: str) -> bytes | None:
    """Return the lock file of a checkout or a source archive, or None if it has none. Raises Failure.

    `requirement` is the source's path, which may be followed by extras in brackets.
    """
    source = Path(requirement if Path(requirement).exists() else requirement.partition("[")[0])
    try:
        if source.is_dir():
            path = source / LOCK_PATH
            return path.read_bytes() if path.exists() else None
        if zipfile.is_zipfile(source):  # a wheel too
            return _read_from_zip(source)
        return _read_from_tar(source) if tarfile.is_tarfile(source) else None
    except (OSError, EOFError, tarfile.TarError, zipfile.BadZipFile) as error:
        raise Failure(
            f"Error: cannot read {LOCK_PATH} in {source}: {error}; {UNPINNED_ADVICE}. Nothing was changed."
        ) from None


def _read_from_zip(source: Path) -> bytes | None:
    with zipfile.ZipFile(source) as archive:
        name = next(filter(_MEMBER_PATTERN.fullmatch, archive.namelist()), None)
        return None if name is None else archive.read(name)


def _read_from_tar(source: Path) -> bytes | None:
    with tarfile.open(source) as archive:
        for member in archive:
            if member.isfile() and _MEMBER_PATTERN.fullmatch(member.name) and (file := archive.extractfile(member)):
                return file.read()
    return None


def describe_departures(
    locked: Mapping[str, str], installed: Mapping[str, str], active: Mapping[str, str], advice: str
) -> Iterator[str]:
    """Yield a line for each locked package that has another version, or a lower one than in the active release."""
    for name, locked_version in sorted(locked.items()):
        version = installed.get(name, locked_version)
        if version != locked_version:
            yield f"An added package has changed {name} from the locked version {locked_version} to {version}."
        if name in active and _release_numbers(version) < _release_numbers(active[name]):
            yield f"This downgrades {name} from {active[name]} to {version}; {advice}."


def _release_numbers(version: str) -> tuple[int, ...]:
    """Return the leading numbers of a version, which order all final releases.

    >>> _release_numbers("3.10.0rc1"), _release_numbers("3.9.12")
    ((3, 10), (3, 9, 12))
    """
    match = re.match(r"\d+(?:\.\d+)*", version)
    numbers = [int(part) for part in match[0].split(".")] if match else []
    while numbers and not numbers[-1]:
        numbers.pop()
    return tuple(numbers)
