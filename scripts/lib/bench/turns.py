"""Run an agent that records slow event loop iterations: `python -m scripts.lib.bench.turns FOLDER agent ...`.

Each line of `FOLDER/PID.turns` is the CPU time, in seconds, that the loop's thread spent on one slow iteration.
"""

from __future__ import annotations

import asyncio
import os
import runpy
import sys
import time
from pathlib import Path

TICK_S = 0.002
NOTED_S = 0.005


def main() -> None:
    """Run the agent with a timer that fires in every event loop iteration."""
    file = Path(sys.argv.pop(1), f"{os.getpid()}.turns").open("a", buffering=1)  # noqa: SIM115 - open until exit
    run = asyncio.Runner.run

    def tick(loop: asyncio.AbstractEventLoop, before_s: float) -> None:
        now_s = time.thread_time()
        if now_s - before_s > NOTED_S:
            file.write(f"{now_s - before_s}\n")
        loop.call_later(TICK_S, tick, loop, now_s)

    def run_ticking(runner: asyncio.Runner, work, **kwargs):
        tick(runner.get_loop(), time.thread_time())
        return run(runner, work, **kwargs)

    asyncio.Runner.run = run_ticking
    runpy.run_module("pyconsul_agent", run_name="__main__")


if __name__ == "__main__":
    main()
