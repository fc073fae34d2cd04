"""Copies a download, and the packages that were added to another release, into a new release.

This module needs only the standard library, so that `scripts/install` can use it from a bare checkout.
"""

from __future__ import annotations

import filecmp
import os
import re
import shutil
import stat
from collections.abc import Iterable, Mapping
from importlib import metadata
from pathlib import Path

from pyconsul_agent.env.download import python_option

COMMAND_SOURCE = "import sys\nfrom pyconsul_agent.__main__ import main\nsys.exit(main())\n"
_UNCOMPARED_ENDINGS = (".pyc", "/RECORD", "/REQUESTED", "/direct_url.json")
"""The files that differ between two installations of the same packages."""


def copy_tree(download: Path, release: Path, *, may_link: bool) -> None:
    """Copy a download, so that only root can change the copy. Raises OSError.

    With hard links, `dpkg --verify` checks the files that run, and they outlast the package's next upgrade.
    """
    is_linked = may_link and download.stat().st_dev == release.parent.stat().st_dev
    for directory, _, names in download.walk(on_error=_raise):  # a link to a directory is among the names
        _make_directory(target := release / directory.relative_to(download))
        for name in names:
            if (directory / name).is_symlink():
                (target / name).symlink_to((directory / name).readlink())
            elif is_linked:
                (target / name).hardlink_to(directory / name)
            else:
                _copy_file(directory / name, target / name)


def write_commands(release: Path) -> None:
    """Let a release's commands name its Python, so that no shell runs first and adds its variables. Raises OSError."""
    for name in ("pyconsul", "consul"):
        (path := release / "bin" / name).unlink(missing_ok=True)  # it may be the package's file too
        path.write_text(f"#!{release}/bin/python {python_option(release)}\n{COMMAND_SOURCE}")
        path.chmod(0o755)


def copy_packages(
    names: Iterable[str], available: Mapping[str, metadata.Distribution], environment: Path, release: Path
) -> None:
    """Copy these packages of an environment, with their dependencies among the `available` ones. Raises OSError.

    Nothing is copied to another version of Python. Commands are left out, because they name the old release.
    """
    remaining, wanted = dict(available), list(names)
    while wanted:
        if (distribution := remaining.pop(wanted.pop(), None)) is None:
            continue
        wanted += [normalized_name(re.split(r"[^\w.-]", line)[0]) for line in distribution.requires or ()]
        old_site = Path(str(distribution.locate_file("")))
        site = release / old_site.relative_to(environment)
        for file in distribution.files or () if site.is_dir() else ():
            if ".." not in file.parts and not (site / file).exists():
                for parent in reversed(file.parents):
                    _make_directory(site / parent)
                _copy_file(old_site / file, site / file)


def normalized_name(name: str) -> str:
    """Return the name by which pip compares packages.

    >>> normalized_name("PyConsul_Agent")
    'pyconsul-agent'
    """
    return re.sub(r"[-_.]+", "-", name).lower()


def have_same_files(release: Path, other_release: Path) -> bool:
    """Return whether two copies of downloads would run the same code. Raises OSError."""
    names = _compared_files(release)
    return names == _compared_files(other_release) and all(
        (release / name).samefile(other_release / name) or filecmp.cmp(release / name, other_release / name, False)
        for name in names
    )


def _compared_files(release: Path) -> set[Path]:
    paths = (release / "bin/python", *release.glob("lib/**/*"))
    return {
        path.relative_to(release) for path in paths if not str(path).endswith(_UNCOMPARED_ENDINGS) and path.is_file()
    }


def _make_directory(path: Path) -> None:
    if not path.is_dir():
        path.mkdir(0o755)
        path.chmod(0o755)


def _copy_file(source: Path, target: Path) -> None:
    status = source.stat()
    shutil.copyfile(source, target)
    target.chmod(0o755 if status.st_mode & stat.S_IXUSR else 0o644)
    os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))  # pip's bytecode is checked by time


def _raise(error: OSError) -> None:
    raise error
