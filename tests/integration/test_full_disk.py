"""A server whose disk is full: it ends with a clear line, and has all that it acknowledged once there is room again."""

import os
import subprocess

import pytest

from tests.support.addresses import worker_ip
from tests.support.agents import Agent
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a small file system"),
]
VALUE = b"x" * 200_000


@pytest.fixture
def small_disk(tmp_path):
    folder = tmp_path / "n1"
    folder.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "pyconsul-test", str(folder)], check=True)
    yield folder
    subprocess.run(["umount", str(folder)], check=True)


def fill(disk):
    """Use all free space, as another program would."""
    with open(disk / "other", "wb", buffering=0) as file, pytest.raises(OSError, match="No space left"):
        while True:
            file.write(VALUE)


def test_full_disk_stops_server_without_data_loss(tmp_path, small_disk):
    subprocess.run(["mount", "-o", "remount,size=96m", str(small_disk)], check=True)
    agent = Agent(tmp_path, worker_ip("127.0.185.1"), "n1", "-server", "-bootstrap").start()
    try:
        wait_for(lambda: agent.put("/v1/kv/first", VALUE), what="a leader")
        assert agent.put("/v1/kv/busy", b"000" + VALUE)
        fill(small_disk)
        last_acknowledged = 0
        for number in range(1, 200):  # the quota would refuse new keys, but not values of the same size
            try:
                if not agent.put("/v1/kv/busy", b"%03d" % number + VALUE):
                    break
            except OSError:
                break
            last_acknowledged = number
        assert agent.wait() == 1
        assert "fatal error, stopping" in agent.out + agent.err
        assert "full" in agent.out + agent.err
        (small_disk / "other").unlink()
        agent.start()
        wait_for(lambda: agent.put("/v1/kv/after", b"1"), what="a leader again")
        assert agent.ask("GET", "/v1/kv/first?raw") == (200, VALUE)
        possible = [(200, b"%03d" % number + VALUE) for number in (last_acknowledged, last_acknowledged + 1)]
        assert agent.ask("GET", "/v1/kv/busy?raw") in possible
    finally:
        agent.close()


def test_agent_refuses_to_start_on_full_disk(tmp_path, small_disk):
    fill(small_disk)
    agent = Agent(tmp_path, worker_ip("127.0.185.2"), "n1", "-server", "-bootstrap").start()
    try:
        agent.assert_refused("no space left on device")
    finally:
        agent.close()
