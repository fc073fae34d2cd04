"""Finds this machine's own host names without a DNS query, which could delay the agent's start."""

from __future__ import annotations

from pyconsul_agent.env.base import Files

FILE_BYTES_MAX = 1024 * 1024


def machine_names(hostname: str, files: Files) -> list[str]:
    """Return the host name, and its full forms according to `/etc/hosts` and the resolver's search domains."""
    short_name = hostname.partition(".")[0].lower()
    names = [hostname]
    for _, *aliases in _read_lines(files, "/etc/hosts"):
        names += [alias for alias in aliases if alias.lower().startswith(f"{short_name}.")]
    for keyword, *domains in _read_lines(files, "/etc/resolv.conf"):
        if keyword in ("domain", "search"):
            names += [f"{short_name}.{domain}" for domain in domains]
    return names


def _read_lines(files: Files, path: str) -> list[list[str]]:
    """Return the words of each line, without comments. A file that cannot be read has no lines, as on Windows."""
    try:
        text = files.read(path, bytes_max=FILE_BYTES_MAX).decode("utf-8", "replace")
    except OSError:
        return []
    return [words for line in text.splitlines() if (words := line.partition("#")[0].split())]
