"""Pauses the garbage collector. Apart from `heap`, since commands and clients import no asyncio."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def without_collections() -> Iterator[None]:
    """For imports and other work that makes many objects that stay: collections meanwhile add a sixth to its time."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
