"""Decides which files contain settings, and which setting names can be used as file names. Performs no I/O."""

from __future__ import annotations

import os
import unicodedata
from collections.abc import Iterable, Iterator
from fnmatch import translate

from pyconsul_agent.primitives.patterns import pattern

NAME_BYTES_MAX = 255
PATH_BYTES_MAX = 768
"""The maximum length of a relative path.

It leaves room for the directory's own path within the 1,024 bytes that macOS allows.
"""
TOOL_FILES = frozenset(
    {".git", ".gitattributes", ".gitignore", ".gitkeep", ".gitmodules", ".keep", ".hg", ".svn", ".idea", ".vscode"}
    | {".editorconfig", ".ds_store", "thumbs.db", "desktop.ini", "__macosx"}
)
"""The lowercase names of files and directories created by version control, editors and file managers."""
BACKUP_PATTERNS = ("*~", "#*#", ".#*", "._*", ".*.sw[a-p]", "*.swp", "*.bak", "*.orig", "*.rej", "*.tmp", "~$*", ".~*")
_BACKUP_FILE_PATTERN = pattern("|".join(map(translate, BACKUP_PATTERNS)))
_WINDOWS_INVALID_PATTERN = pattern(r'[\\:*?"<>|]|[. ]$')


def is_tool_file(name: str) -> bool:
    """Return whether a file or directory belongs to a tool such as git."""
    return name.lower() in TOOL_FILES


def is_backup(name: str) -> bool:
    """Return whether a name belongs to an editor's backup or temporary file."""
    return _BACKUP_FILE_PATTERN.match(name.lower()) is not None


def name_problem(path: str) -> str | None:
    """Return why a name with slashes cannot be a file that `apply` reads back, or None if it can."""
    if path.endswith("/"):
        return "the name ends with a slash"
    if any(character == "\ufffd" or "\ud800" <= character <= "\udfff" for character in path):
        return "the name is not valid UTF-8"
    if any(character < " " or character == "\x7f" for character in path):
        return "the name contains a control character"
    if len(path.encode()) > PATH_BYTES_MAX:
        return "the name is too long"
    for part in path.split("/"):
        if part in ("", ".", ".."):
            return 'the name has a path segment that is empty, "." or ".."'
        if len(part.encode()) > NAME_BYTES_MAX:
            return "one of its path segments is too long"
        if is_tool_file(part) or is_backup(part):
            return f'apply ignores files named "{part}"'
        if os.name == "nt" and _WINDOWS_INVALID_PATTERN.search(part):
            return "Windows does not allow this name"
    return None


def parents(path: str) -> Iterator[str]:
    """Yield the directories of a path, outermost first."""
    parts = path.split("/")
    for length in range(1, len(parts)):
        yield "/".join(parts[:length])


def _casefold_path(path: str) -> str:
    """Normalize a path the way macOS and Windows do when comparing names."""
    return unicodedata.normalize("NFD", path).casefold()


class Tree:
    """A set of files that can exist together on any file system."""

    def __init__(self, paths: Iterable[str] = ()) -> None:
        self._spellings: dict[str, str] = {}
        self._directories: set[str] = set()
        for path in paths:
            self.add(path)

    def add(self, path: str) -> None:
        """Add a file and its directories."""
        self._directories.update(parents(path))
        for ancestor in (*parents(path), path):
            self._spellings.setdefault(_casefold_path(ancestor), ancestor)

    def problem(self, path: str) -> str | None:
        """Return why a file cannot be added, or None if it can.

        Add a directory's files before a file with the same name as that directory.
        """
        if problem := name_problem(path):
            return problem
        if path in self._directories:
            return "a directory has the same name"
        for ancestor in (*parents(path), path):
            known_spelling = self._spellings.get(_casefold_path(ancestor), ancestor)
            if known_spelling != ancestor:
                return f'the name collides with "{known_spelling}" on file systems that ignore case'
        return None


def unwritable_paths(paths: Iterable[str]) -> dict[str, str]:
    """Return the paths that cannot be written together with the others, each with the reason."""
    tree = Tree()
    problems = {}
    for path in sorted(paths, key=lambda candidate: (-candidate.count("/"), candidate)):
        if problem := tree.problem(path):
            problems[path] = problem
        else:
            tree.add(path)
    return problems
