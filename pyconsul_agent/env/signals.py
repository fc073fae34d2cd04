"""Handles operating system signals and reports them by name."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable

SIGNAL_NAMES = {
    signal.SIGINT: "interrupt",
    signal.SIGTERM: "terminated",
    signal.SIGHUP: "hangup",
    signal.SIGUSR2: "user defined signal 2",
}
"""Signal names as Go prints them. SIGUSR2 stops an agent for a restart without leaving the cluster."""


def on_signals(on_signal: Callable[[str], None]) -> Callable[[], None]:
    """Call `on_signal(word)` for each signal in `SIGNAL_NAMES`. Return a function that restores the previous handlers.

    SIGPIPE is ignored, so that a peer closing its connection does not terminate the process.
    """
    loop = asyncio.get_running_loop()
    previous_handlers = {number: signal.getsignal(number) for number in SIGNAL_NAMES}
    for number, word in SIGNAL_NAMES.items():
        loop.add_signal_handler(number, on_signal, word)
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)

    def undo() -> None:
        for number in SIGNAL_NAMES:
            loop.remove_signal_handler(number)
            signal.signal(number, previous_handlers[number])

    return undo
