"""The examples through 10 agent restarts, a lost quorum, a token rotation and a CA rotation. `-s` shows the figures."""

from __future__ import annotations

import itertools
import re
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import NamedTuple

import pytest

from conformance.apps.bad_days import Site
from scripts.lib.host.speed import SLOWNESS
from tests.support.processes import call
from tests.support.waiting import PATIENCE_S, wait_for

pytestmark = pytest.mark.long

PAUSE_S = 0.25
AFTER_SIGTERM_S = 2.0
AFTER_RETURN_S = 5.0
OUTLASTS_A_WORKER = {"CHECK_TTL": f"{15 * SLOWNESS:.0f}s"}
"""Nothing renews the check while a server's only worker is replaced, which takes longer on a busy machine."""
GUNICORN = "-m gunicorn --max-requests=20 --timeout=90 --bind={host}:{port}"
UVICORN = "-m uvicorn --limit-max-requests=20 --host={host} --port={port} --workers=2"


class Server(NamedTuple):
    """One web server. The test requests `path`, unless that is empty."""

    name: str
    example: str
    command: str
    path: str = ""


SERVERS = (
    Server("stock", "flask_gunicorn", f"{GUNICORN} --workers=2 --preload store:stock()"),
    Server("stock-https", "flask_gunicorn", f"{GUNICORN} --workers=1 store:stock()"),
    Server("shop", "flask_gunicorn", f"{GUNICORN} --workers=2 store:shop()", "/offer"),
    Server("fastapi", "frameworks", f"{UVICORN} with_fastapi:application", "/"),
    Server("django", "frameworks", f"{GUNICORN} --workers=1 with_django:wsgi()", "/"),
)


@pytest.fixture
def site(start, net, tmp_path):
    with ExitStack() as stack:
        yield Site(start, net, tmp_path, stack)


def test_web_servers_survive_outages_without_failed_requests(site):
    def get(server):
        return call(
            site.agent.ip, ports[server], "GET", server.path, headers={"Host": "localhost"}, timeout_s=PATIENCE_S
        )

    def load(server):
        while not is_over.wait(PAUSE_S):
            try:
                outcomes.append((server.name, get(server).status))
            except OSError as error:
                outcomes.append((server.name, repr(error)))

    def failing_checks():
        return site.admin.send("GET", "/v1/health/state/critical").json()

    def are_passing():
        passing_ports = [instance.port for name in ("stock", "shop", "web") for instance in site.admin.instances(name)]
        return sorted(passing_ports) == sorted(ports.values())

    ports = dict(zip(SERVERS, itertools.count(9000)))
    http_servers = [server for server in SERVERS if server.path]
    processes, outcomes, is_over = {}, [], threading.Event()
    for server, port in ports.items():
        variables = site.over_https() | OUTLASTS_A_WORKER if server.name.endswith("https") else {}
        words = server.command.format(host=site.agent.ip, port=port).split()
        processes[server] = site.run(
            server.name, server.example, *words, HOST=site.agent.ip, ADDRESS=site.agent.ip, PORT=str(port), **variables
        )
    wait_for(are_passing, "the registrations")
    # uvicorn starts to listen only after the application's startup, which includes the registration.
    wait_for(lambda: all(get(server).status == 200 for server in http_servers), "the first responses")
    with ThreadPoolExecutor(len(http_servers)) as pool:
        loads = [pool.submit(load, server) for server in http_servers]
        try:
            wait_for(lambda: len({name for name, _ in outcomes}) == len(http_servers), "the first requests")
            for fault, recovered_at in site.faults():
                wait_for(are_passing, f"the registrations after the {fault}", detail=failing_checks)
                print(f"{fault}: all passing after {time.time() - recovered_at:.1f} s, {len(outcomes)} requests so far")
            for key in ("web/color", "store/settings/currency"):
                site.admin.kv.put(key, "changed")
            wait_for(lambda: all(b"changed" in get(server).body for server in http_servers), "the new settings")
        finally:
            is_over.set()
    for future in loads:
        future.result()
    started = {
        app_server.name: len(re.findall("Booting worker|Started server process", site.log(app_server.name)))
        for app_server in SERVERS
    }
    print(f"workers started: {started}\noutcomes: {Counter(outcomes)}")
    assert [server.name for server, process in processes.items() if process.poll() is not None] == []
    assert {status for _, status in outcomes} == {200}
    assert min(started.values()) > 2


class Tick(NamedTuple):
    """One run of the example's job."""

    began: float
    ended: float
    pid: int
    token: int


def test_schedulers_never_overlap_and_fail_over_in_time(site):
    def start_scheduler():
        names.append(f"scheduler-{len(names)}")
        process = site.run(names[-1], "recipes", "with_apscheduler.py")
        schedulers[process.pid] = process

    def ticks():
        text = "".join(site.log(name) for name in names)
        rows = re.findall(r"^report pid=(\d+) token=(\d+) began=(\S+) ended=(\S+)\n", text, re.MULTILINE)
        return sorted(
            Tick(float(started_at), float(ended_at), int(pid), int(token)) for pid, token, started_at, ended_at in rows
        )

    def first_tick(after, but=0):
        return wait_for(lambda: [tick for tick in ticks() if tick.began > after and tick.pid != but], "a tick")[0]

    names, schedulers, after_return, after_sigterm = [], {}, [], []
    for _ in range(3):
        start_scheduler()
    first_tick(0)
    for fault, recovered_at in site.faults():
        tick = first_tick(recovered_at)
        after_return.append(tick.began - recovered_at)
        time.sleep(2)  # the other candidates have noticed the return too
        leader, signalled_at = schedulers.pop(ticks()[-1].pid), time.time()
        leader.terminate()
        after_sigterm.append(first_tick(signalled_at, but=leader.pid).began - signalled_at)
        leader.wait(PATIENCE_S)
        start_scheduler()
        print(f"{fault}: a tick after {after_return[-1]:.2f} s, and {after_sigterm[-1]:.2f} s after SIGTERM")
    pairs = list(itertools.pairwise(ticks()))
    print(f"{len(pairs) + 1} ticks in {len({tick.token for tick in ticks()})} terms")
    assert [
        (previous, other) for previous, other in pairs if other.began < previous.ended or other.token < previous.token
    ] == []
    assert all(process.poll() is None for process in schedulers.values())
    assert max(after_sigterm) < AFTER_SIGTERM_S * SLOWNESS
    assert max(after_return) < AFTER_RETURN_S * SLOWNESS
