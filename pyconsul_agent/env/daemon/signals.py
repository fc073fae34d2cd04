"""Handles operating system signals and reports them by name."""

from __future__ import annotations

import asyncio
import faulthandler
import os
import signal
from collections.abc import Callable

from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.env.platforms import IS_UNIX

WAKE_INTERVAL_S = 0.2
INTERRUPT = "interrupt"
TERMINATED = "terminated"
HANGUP = "hangup"
PRINT_METRICS = "user defined signal 1"
RESTART = "user defined signal 2"
STOP_ONCE_ENV_VAR = "PYCONSUL_STOP_ONCE"
"""Set by the image's init process, which cannot tell whether a script has already forwarded a stop signal."""
_GO_NAMES = {
    "SIGINT": INTERRUPT,
    "SIGBREAK": INTERRUPT,  # Ctrl-Break on Windows
    "SIGTERM": TERMINATED,
    "SIGHUP": HANGUP,
    "SIGUSR1": PRINT_METRICS,
    "SIGUSR2": RESTART,
}
SIGNAL_NAMES = {getattr(signal, name): word for name, word in _GO_NAMES.items() if hasattr(signal, name)}
"""Signal names as Go prints them. SIGUSR2 stops an agent for a restart without leaving the cluster."""


def on_signals(on_signal: Callable[[str], None]) -> Callable[[], None]:
    """Call `on_signal(word)` for each signal in `SIGNAL_NAMES`. Return a function that restores the previous handlers.

    SIGPIPE is ignored, so that a peer closing its connection does not terminate the process. Signals that were
    blocked during startup are delivered now.
    """
    if os.environ.get(STOP_ONCE_ENV_VAR) == "1":
        on_signal = _without_repeated_stop(on_signal)
    loop = asyncio.get_running_loop()
    previous_handlers = {number: signal.getsignal(number) for number in SIGNAL_NAMES}
    if IS_UNIX:
        for number, word in SIGNAL_NAMES.items():
            loop.add_signal_handler(number, on_signal, word)
        signal.signal(signal.SIGPIPE, signal.SIG_IGN)
        previous_mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNAL_NAMES)
    else:
        for number in SIGNAL_NAMES:
            signal.signal(number, lambda caught, _: loop.call_soon_threadsafe(on_signal, SIGNAL_NAMES[caught]))
        waking = loop.create_task(_wake_regularly(), name="signals")

    def undo() -> None:
        if IS_UNIX:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
        else:
            waking.cancel()
        for number in SIGNAL_NAMES:
            if IS_UNIX:
                loop.remove_signal_handler(number)
            signal.signal(number, previous_handlers[number])

    return undo


def print_stacks_at_fatal_signals(descriptor: int) -> None:
    """Print each thread's stack to `descriptor` before SIGQUIT or a crash in native code ends the process.

    An ignored SIGQUIT stays ignored, because the image's init recognizes a script's background commands by it.
    """
    faulthandler.enable(descriptor)
    if IS_UNIX and signal.getsignal(signal.SIGQUIT) != signal.SIG_IGN:
        faulthandler.register(signal.SIGQUIT, descriptor, chain=True)


def print_no_stacks_at_fatal_signals() -> None:
    """Let SIGQUIT and a crash end the process at once again."""
    faulthandler.disable()
    if IS_UNIX:
        faulthandler.unregister(signal.SIGQUIT)


def _without_repeated_stop(on_signal: Callable[[str], None]) -> Callable[[str], None]:
    """Wrap a handler so that it does not get SIGTERM after a signal that stops the process."""
    is_stopping = False

    def handle(word: str) -> None:
        nonlocal is_stopping
        if is_stopping and word == TERMINATED:
            return
        if word not in (HANGUP, PRINT_METRICS):
            is_stopping = True
        on_signal(word)

    return handle


async def _wake_regularly() -> None:
    """Let Python run signal handlers. On Windows, a signal does not interrupt the loop's wait for its sockets."""
    while True:
        await sleep(WAKE_INTERVAL_S)
