"""Runs a callback on SIGTERM and SIGINT, before the web server's own signal handler."""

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
    """A context manager that calls `on_stop` when a stop signal arrives.

    The callback runs at most once, and never in a forked child. This only works in the main thread.
    """

    def __init__(self, on_stop: Callable[[], None], *, with_quit: bool = False) -> None:
        """Choose the signals to handle. `with_quit` adds SIGQUIT, which gunicorn uses to stop its workers quickly."""
        self._signals = [signal.SIGTERM, signal.SIGINT, *([signal.SIGQUIT] if with_quit and os.name == "posix" else [])]
        self._on_stop: Callable[[], None] | None = on_stop
        self._pid = os.getpid()
        self._installed_handlers: dict[int, tuple[Any, Any]] = {}
        """The installed handler and the previous handler for each signal."""

    def __enter__(self) -> Self:
        self.install()
        return self

    def __exit__(self, *_: object) -> None:
        self._on_stop = None
        if threading.current_thread() is threading.main_thread():
            for number, (own_handler, previous) in self._installed_handlers.items():
                if signal.getsignal(number) is own_handler:
                    signal.signal(number, previous)

    def install(self) -> None:
        """Install handlers that chain to the current ones. Call this again if the server has replaced them."""
        if (
            self._on_stop is None
            or self._pid != os.getpid()
            or threading.current_thread() is not threading.main_thread()
        ):
            return
        for number in self._signals:
            previous = signal.getsignal(number)
            if previous not in (None, signal.SIG_IGN, self._installed_handlers.get(number, (None, None))[0]):
                handler = self._chain_handler(previous)
                self._installed_handlers[number] = (handler, previous)
                signal.signal(number, handler)

    def _chain_handler(self, previous: Any) -> Callable[[int, FrameType | None], None]:
        def handle(number: int, frame: FrameType | None) -> None:
            gevent = sys.modules.get("gevent")
            if gevent is not None and isinstance(gevent.getcurrent(), gevent.hub.Hub):  # gevent's hub must not block
                gevent.spawn(handle, number, frame)
                return
            step, self._on_stop = self._on_stop, None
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
