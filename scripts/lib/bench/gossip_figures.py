"""Measures failure detection, address changes and leaves on real processes, for `scripts/bench gossip`."""

from __future__ import annotations

import shutil
import signal
import statistics
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from conformance.gossip.views import FAST, Program, pool
from tests.support.agents import Agent, cluster, leader_known, member_status
from tests.support.processes import OURS
from tests.support.waiting import wait_for

LIMIT_S = 60.0
POLL_S = 0.02
SETTLE_S = 3.0
RETRY = ("-retry-interval=1s", FAST)


@dataclass(frozen=True)
class Figure:
    """The measured times of one operation in seconds, with an upper and an optional lower limit."""

    name: str
    times: tuple[float, ...]
    most_s: float
    least_s: float = 0.0

    @property
    def holds(self) -> bool:
        """Whether every time is within the bounds."""
        return all(self.least_s <= seconds <= self.most_s for seconds in self.times)

    def line(self) -> str:
        """Format the result as one line of output."""
        bound = f"{self.least_s:g}-{self.most_s:g}" if self.least_s else f"<= {self.most_s:g}"
        return (
            f"{self.name:<76} median {statistics.median(self.times):5.2f} s  min {min(self.times):5.2f}  "
            f"max {max(self.times):5.2f}  n {len(self.times):2}  wanted {bound} s{'' if self.holds else '  MISSED'}"
        )


@contextmanager
def agents_at(net: str) -> Iterator[Callable[..., Agent]]:
    """Provide a function that starts an agent, given a program, a name, the last octet of its address and options."""
    with cluster() as start:

        def one(program: Program, name: str, number: int, *options: str) -> Agent:
            return start(program, name, f"{net}.{number}", *options)

        yield one


def seconds_until(look: Callable[[], object], since: float) -> float:
    """Wait until `look` returns true, and return the seconds elapsed since `since`. Raises TimeoutError."""
    left_s = since + LIMIT_S - time.monotonic()
    wait_for(look, timeout_s=left_s, every_s=POLL_S, error=TimeoutError, tolerate=())
    return time.monotonic() - since


def wait(look: Callable[[], object]) -> None:
    """Wait until `look` returns true."""
    seconds_until(look, time.monotonic())


def four(start: Callable[..., Agent], net: str) -> list[Agent]:
    """Start a server and three clients, and join them."""
    joins = [f"-retry-join={net}.1", *RETRY]
    agents = [start(OURS, "m1", 1, "-server", "-bootstrap-expect=1", FAST)]
    agents += [start(OURS, f"m{n}", n, *joins) for n in (2, 3, 4)]
    wait(lambda: all(len(pool(agent)) == 4 for agent in agents))
    time.sleep(SETTLE_S)
    return agents


def failure(net: str, rounds: int) -> list[Figure]:
    """Kill one of four agents, and measure the time until all the others mark it as failed."""
    times = []
    with agents_at(net) as start:
        *survivors, victim = four(start, net)
        for _ in range(rounds):
            started_at = time.monotonic()
            victim.kill()
            times.append(
                seconds_until(lambda: all(member_status(agent, "m4") == "failed" for agent in survivors), started_at)
            )
            victim = start(OURS, "m4", 4, f"-retry-join={net}.1", *RETRY)
            wait(lambda: all(member_status(agent, "m4") == "alive" for agent in survivors))
            time.sleep(SETTLE_S)
    return [Figure("peers mark a killed agent as failed, 4 members", tuple(times), 8.0, 4.0)]


def move(net: str, rounds: int) -> list[Figure]:
    """Restart a killed client with its data at a new address, and measure the time until all members see it there."""
    since_start, since_response = [], []
    with agents_at(net) as start:
        *peers, mover = four(start, net)
        for number in range(rounds):
            mover.kill()
            started_at = time.monotonic()
            mover = start(OURS, "m4", 100 + number, f"-retry-join={net}.1", *RETRY)
            where = f"{mover.address}:8301"
            wait(lambda: mover.peek("/v1/agent/self"))  # noqa: B023
            up = time.monotonic()

            def moved(where: str = where) -> bool:
                return all(pool(agent).get("m4", ("", ""))[:2] == ("alive", where) for agent in peers)

            since_start.append(seconds_until(moved, started_at))
            since_response.append(max(0.0, started_at + since_start[-1] - up))
            time.sleep(SETTLE_S)
    return [
        Figure("moved agent is alive everywhere, from the start of its process", tuple(since_start), 3.0),
        Figure("moved agent is alive everywhere, from its first HTTP response", tuple(since_response), 3.0),
    ]


def move_from_silence(net: str, rounds: int) -> list[Figure]:
    """Measure a move where the old address is silent, as if its host were gone. The old process is only suspended."""
    times = []
    with agents_at(net) as start:
        *peers, old = four(start, net)
        data = old.data_dir
        for number in range(rounds):
            old.signal(signal.SIGSTOP)
            data = Path(shutil.copytree(data, data.with_name(f"data-m4-{number}")))
            mover = start(OURS, "m4", 100 + number, f"-retry-join={net}.1", *RETRY, f"-data-dir={data}")
            where = f"{mover.address}:8301"
            wait(lambda: mover.peek("/v1/agent/self"))  # noqa: B023
            up = time.monotonic()

            def moved(where: str = where) -> bool:
                return all(pool(agent).get("m4", ("", ""))[:2] == ("alive", where) for agent in peers)

            times.append(seconds_until(moved, up))
            old.kill()
            old = mover
            time.sleep(SETTLE_S)
    return [Figure("same with a silent old address, from its first HTTP response", tuple(times), 3.0)]


def leave(net: str, rounds: int, program: Program, make: str) -> list[Figure]:
    """Time `leave` in a two-member pool of one implementation, for a client and for a server."""
    client_times: list[float] = []
    server_times: list[float] = []
    with agents_at(net) as start:
        first = start(program, "a", 1, "-server", "-bootstrap-expect=1", FAST)
        wait(lambda: leader_known(first))
        for number in range(rounds):
            client_times.append(_leave(start, program, first, f"c{number}", 100 + number))
        for number in range(rounds):
            server_times.append(_leave(start, program, first, f"s{number}", 150 + number, "-server"))
    return [
        Figure(f"leave of a client, one other member, {make}", tuple(client_times), LIMIT_S),
        Figure(f"leave of a server, one other server, {make}", tuple(server_times), LIMIT_S),
    ]


def _leave(start: Callable[..., Agent], program: Program, first: Agent, name: str, number: int, *flags: str) -> float:
    agent = start(program, name, number, f"-retry-join={first.address}", *RETRY, *flags)
    wait(lambda: member_status(first, name) == "alive" and leader_known(agent))
    time.sleep(SETTLE_S)
    started_at = time.monotonic()
    answer = agent.request("PUT", "/v1/agent/leave")
    assert answer.status == 200, answer
    agent.ended()
    return time.monotonic() - started_at


def leave_together(net: str, rounds: int, program: Program, make: str) -> list[Figure]:
    """Make the only two members, both clients, leave simultaneously, and time the slower one."""
    times = []
    for number in range(rounds):
        with agents_at(net) as start:
            a = start(program, "a", 2 * number + 1, FAST)
            b = start(program, "b", 2 * number + 2, f"-retry-join={a.address}", *RETRY)
            wait(lambda: member_status(a, "b") == "alive" and member_status(b, "a") == "alive")  # noqa: B023
            time.sleep(SETTLE_S)
            started_at = time.monotonic()
            threads = [threading.Thread(target=agent.interrupt) for agent in (a, b)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
            times.append(time.monotonic() - started_at)
    return [Figure(f"two clients leave simultaneously, {make}", tuple(times), LIMIT_S)]


def run(jobs: Sequence[Callable[[], list[Figure]]]) -> list[Figure]:
    """Run the jobs sequentially, printing each result as it becomes available."""
    figures = []
    for job in jobs:
        for figure in job():
            figures.append(figure)
            print(figure.line(), flush=True)
    return figures
