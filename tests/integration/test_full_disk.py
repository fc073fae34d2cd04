"""A server whose disk is full: it ends with a clear line, and has all that it acknowledged once there is room again."""

import os
import subprocess

import pytest

from tests.support.addresses import own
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


def test_a_full_disk_ends_the_server_and_loses_nothing(tmp_path, small_disk):
    agent = Agent(tmp_path, own("127.0.185.1"), "n1", "-server", "-bootstrap").start()
    try:
        wait_for(lambda: agent.put("/v1/kv/first", b"1"), what="a leader")
        kept = []
        for number in range(200):
            try:
                if not agent.put(f"/v1/kv/{number}", VALUE):
                    break
            except OSError:
                break
            kept.append(number)
        assert 0 < len(kept) < 200
        assert agent.wait() == 1
        assert "fatal error, stopping" in agent.out + agent.err
        assert "full" in agent.out + agent.err
        subprocess.run(["mount", "-o", "remount,size=64m", str(small_disk)], check=True)
        agent.start()
        wait_for(lambda: agent.put("/v1/kv/after", b"1"), what="a leader again")
        assert all(agent.ask("GET", f"/v1/kv/{number}?raw") == (200, VALUE) for number in kept)
    finally:
        agent.close()


def test_a_disk_that_is_full_at_the_start_is_named(tmp_path, small_disk):
    with open(small_disk / "other", "wb") as file:
        try:
            while True:
                file.write(VALUE)
                file.flush()
        except OSError:
            file.truncate(file.tell())
    agent = Agent(tmp_path, own("127.0.185.2"), "n1", "-server", "-bootstrap").start()
    try:
        agent.assert_refused("no space left on device")
    finally:
        agent.close()
