"""Pauses the garbage collector. Separate from `heap` because commands and clients do not import asyncio."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def pause_gc() -> Iterator[None]:
    """Pause garbage collection during imports and other work that creates many long-lived objects.

    Collections would make such work a sixth slower.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
