"""Gives a text to a library that accepts only a path, without a directory that can be written.

The programs that call AWS use this module too, so it imports only the standard library.
"""

from __future__ import annotations

import os
lazy import ctypes

DESCRIPTORS_DIR = "/proc/self/fd"
MFD_CLOEXEC = 1


def open_memory_file(text: str) -> int | None:
    """Return the descriptor of a nameless file with this text, or None where the system has no such files.

    `descriptor_path` names the file until the caller closes it. Raises OSError.
    """
    if not os.path.isdir(DESCRIPTORS_DIR):
        return None
    # A Python that was built for an old C library, such as conda-forge's, lacks `os.memfd_create`.
    create = getattr(os, "memfd_create", None) or getattr(ctypes.CDLL(None), "memfd_create", None)
    if create is None or (descriptor := int(create(b"pem", MFD_CLOEXEC))) < 0:
        return None
    try:
        with open(descriptor, "wb", closefd=False) as file:
            file.write(text.encode())
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def descriptor_path(descriptor: int) -> str:
    """Return the path by which this process opens one of its files again."""
    return f"{DESCRIPTORS_DIR}/{descriptor}"
