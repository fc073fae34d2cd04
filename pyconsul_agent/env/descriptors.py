"""Raises and budgets the process's limit of file descriptors, so that running out does not end a server.

So this process takes as many as it may have, and what outsiders and definitions bring (clients, checks, their programs)
leaves some for its own work: the connections of the cluster, the log and the snapshots.
"""

from __future__ import annotations

import errno
import os
import resource

WANTED = 65_536
"""More than all our limits on connections together. Not all that is allowed: children inherit it, and some of them
close every descriptor up to the limit when they begin."""

OPEN_MAX = 10_240
"""macOS may call its hard limit infinite and still refuse more than this."""

TO_ACCEPT = 0.25
"""The part of the limit that must be free for one more client."""

TO_BEGIN = 0.125
"""The same for one more connection or child of our own."""


def raise_limit() -> None:
    """Use what the system allows; many systems begin with 1024."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = WANTED if hard == resource.RLIM_INFINITY else min(WANTED, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except ValueError:
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(wanted, OPEN_MAX)), hard))


def has_plenty() -> bool:
    """Whether descriptors may be spent on speed alone."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return (soft == resource.RLIM_INFINITY or soft >= OPEN_MAX) and has_room(0.5)


def has_room(part: float) -> bool:
    """Whether this part of all descriptors is free. The system always gives the lowest free number."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        lowest = _open_lowest()
    except OSError:
        return False
    os.close(lowest)
    return soft == resource.RLIM_INFINITY or lowest < soft * (1 - part)


def would_accept_client() -> bool:
    """Return whether a new client would be accepted. Its own descriptor is already open when that is decided."""
    try:
        placeholder = _open_lowest()
    except OSError:
        return False
    try:
        return has_room(TO_ACCEPT)
    finally:
        os.close(placeholder)


def _open_lowest() -> int:
    return os.open("/", getattr(os, "O_PATH", os.O_RDONLY) | os.O_CLOEXEC)


def check_room() -> None:
    """Before something of our own begins that can wait. Raises OSError as the system does when nothing is left."""
    if not has_room(TO_BEGIN):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
