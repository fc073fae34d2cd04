"""kill -9 and SIGSTOP of any one server at any time: no acknowledged write is lost, and all servers agree."""

from __future__ import annotations

from functools import partial

import pytest

from tests.integration.torture import Cluster, Torture, check
from tests.support.waiting import wait_for

pytestmark = pytest.mark.process


def test_server_kills_and_pauses_lose_no_acknowledged_write(tmp_path):
    torture = Torture(tmp_path, seed=20260723, faults=5, writes=200, first_ip=31)
    try:
        history = torture.run()
        final = torture.settle()
    finally:
        torture.close()
    assert check(history, final) == [], torture.log
    torture.cluster.assert_clean()


def test_killing_all_servers_loses_no_acknowledged_write(tmp_path):
    cluster = Cluster(tmp_path, first_ip=35)
    try:
        cluster.start()
        for number in range(200):  # one may not listen yet, and a busy machine may cost the leader its place
            write = partial(cluster.agents[number % 3].put, f"/v1/kv/all/{number}", b"v")
            wait_for(write, what=f"write {number}")
        for agent in cluster.agents:
            agent.kill()
        for agent in cluster.agents:
            agent.start()
        states = cluster.settled("all")
    finally:
        cluster.close()
    assert all(len(state) == 200 for state in states)
    assert states[0] == states[1] == states[2]
    cluster.assert_clean()
