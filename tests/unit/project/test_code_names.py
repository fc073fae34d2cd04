"""The code names and paths in the contributor's pages and in the package's docstrings exist."""

import ast
import functools
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
PAGES = [ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs/internals").rglob("*.md"))]
SOURCE_DIRECTORIES = ("pyconsul_agent", "tests", "conformance", "scripts")
SOURCE_PATH = re.compile(r"[\w./-]+\.(py|toml|js|mjs)")
PYTHON_NAME = re.compile(r"@\w+|\w*[a-zA-Z]_\w+|\w+\(\)|(?:[A-Z][a-z]+){2,}")
"""A decorator, a name with an underscore, a call, or a class name of several words."""
QUOTED_NAME = re.compile(r"`([^`\s]+)`")
FOREIGN_NAMES = {
    *("@file", "KEY_file", "asgi.py", "wsgi.py", "config/billing/"),
    *("copy_with", "IPv6Address.is_global", "in_pktinfo", "net.JoinHostPort", "net.SplitHostPort"),
    *("DeltaDiscoveryRequest", "OnFailure", "WatchServers", "healthy_deadline", "net.ipv6.ip_nonlocal_bind"),
}
"""What users write, and the names of libraries and other programs."""


@functools.cache
def source_paths():
    return [path for directory in SOURCE_DIRECTORIES for path in (ROOT / directory).rglob("*")]


@functools.cache
def words_in(path):
    """Return the words of a file, without those that it only quotes."""
    return set(re.findall(r"@?\w+", QUOTED_NAME.sub("", path.read_text())))


@functools.cache
def all_words():
    files = [path for path in source_paths() if path.suffix == ".py" and path != Path(__file__).resolve()]
    return set().union(*map(words_in, files)) | {path.stem for path in source_paths()}


@functools.cache
def paths_ending_with(suffix):
    return [path for path in source_paths() if str(path).endswith(f"/{suffix.rstrip('/')}")]


def resolves(name):
    top, slash, _ = name.partition("/")
    is_our_directory = bool(slash and top) and (top in SOURCE_DIRECTORIES or (ROOT / "pyconsul_agent" / top).is_dir())
    if SOURCE_PATH.fullmatch(name) or (is_our_directory and top != "raft" and re.fullmatch(r"[\w/-]+", name)):
        return (ROOT / name).exists() or bool(paths_ending_with(name))
    if PYTHON_NAME.fullmatch(name):
        return name.removesuffix("()") in all_words()
    if re.fullmatch(r"\w+(\.\w+)+", name):
        module, _, attribute = name.rpartition(".")
        path = ROOT / "pyconsul_agent" / f"{module.replace('.', '/')}.py"
        return attribute in words_in(path) if path.exists() else resolves(attribute)
    return True


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_names_and_paths_exist(page):
    names = set(QUOTED_NAME.findall(page.read_text()))
    assert sorted(name for name in names - FOREIGN_NAMES if not resolves(name)) == []


@pytest.mark.gate
def test_names_in_docstrings_exist():
    names = {
        (name, path.name)
        for path in (ROOT / "pyconsul_agent").rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
        for name in QUOTED_NAME.findall(str(node.value.value))
    }
    assert sorted((name, file) for name, file in names if name not in FOREIGN_NAMES and not resolves(name)) == []


@pytest.mark.parametrize("name", ["@serves", "server/no_file.py", "server/nowhere/", "NO_LIMIT_MAX", "errors.Record2"])
def test_stale_name_is_detected(name):
    assert not resolves(name)
