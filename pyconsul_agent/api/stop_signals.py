"""A step that runs at SIGTERM and SIGINT, before the handler that the server has installed."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any, Self

from pyconsul_agent.api.log import LOG


class StopSignals:
    """`with StopSignals(step)`. The step runs at most once, and only in this process. Needs the main thread."""

    def __init__(self, step: Callable[[], None], *, with_quit: bool = False) -> None:
        """`with_quit` adds SIGQUIT, by which gunicorn stops its workers quickly."""
        self._numbers = [signal.SIGTERM, signal.SIGINT, *([signal.SIGQUIT] if with_quit and os.name == "posix" else [])]
        self._step: Callable[[], None] | None = step
        self._pid = os.getpid()
        self._installed: dict[int, tuple[Any, Any]] = {}
        """By signal: our handler, and the one before it."""

    def __enter__(self) -> Self:
        self.install()
        return self

    def __exit__(self, *_: object) -> None:
        self._step = None
        if threading.current_thread() is threading.main_thread():
            for number, (own, previous) in self._installed.items():
                if signal.getsignal(number) is own:
                    signal.signal(number, previous)

    def install(self) -> None:
        """Go before the present handlers; again, if a server has replaced ours."""
        if self._step is None or self._pid != os.getpid() or threading.current_thread() is not threading.main_thread():
            return
        for number in self._numbers:
            previous = signal.getsignal(number)
            if previous not in (None, signal.SIG_IGN, self._installed.get(number, (None, None))[0]):
                own = self._before(previous)
                self._installed[number] = (own, previous)
                signal.signal(number, own)

    def _before(self, previous: Any) -> Callable[[int, FrameType | None], None]:
        def handle(number: int, frame: FrameType | None) -> None:
            gevent = sys.modules.get("gevent")
            if gevent is not None and isinstance(gevent.getcurrent(), gevent.hub.Hub):  # nothing may wait in its loop
                gevent.spawn(handle, number, frame)
                return
            step, self._step = self._step, None
            try:
                if step is not None and self._pid == os.getpid():
                    step()
            except Exception:  # it would be raised in whatever code the signal has interrupted
                LOG.exception("could not deregister from the catalog after the stop signal")
            if callable(previous):
                previous(number, frame)
            else:
                signal.signal(number, signal.SIG_DFL)
                signal.raise_signal(number)

        return handle
