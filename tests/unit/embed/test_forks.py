"""A forked child holds nothing of an embedded agent. Each program runs in a process of its own, which may fork."""

import subprocess
import sys

import pytest

BEGINNING = """
import os, socket, sys
from pyconsul_agent import ConsulError, sync

def fork_a_child_that_stays():
    reading, writing = os.pipe()
    if os.fork() == 0:
        os.close(writing)
        os.read(reading, 1)  # until its parent ends
        os._exit(0)
"""
KILLED_SCRIPT = """
with sync.Agent(data_dir=sys.argv[1]) as agent:
    where = (agent.http.host, agent.http.port)
    socket.setdefaulttimeout(60)
    own = socket.create_server(("127.0.0.1", 0))
    own.setblocking(True)
    caller = socket.create_connection(where)
    caller.sendall(b"GET /v1/status/leader HTTP/1.1\\r\\nHost: a\\r\\n\\r\\n")
    assert caller.recv(12) == b"HTTP/1.1 200"
    fork_a_child_that_stays()
    assert os.get_blocking(own.fileno())
    agent.kill()
    try:
        while caller.recv(4096):
            pass
    except ConnectionResetError:
        pass
    assert socket.socket().connect_ex(where) != 0
    agent.restart()
    assert sync.Consul(agent.url).kv.put("a", "1")
"""
CALLS = """
with sync.Agent() as agent, sync.Cluster(servers=1) as cluster:
    child = os.fork()
    if child:
        assert os.waitpid(child, 0)[1] == 0
        assert (agent.kv.get("from"), cluster.leader.kv.keys()) == ("child", [])
    else:
        assert sync.Consul(agent.url).kv.put("from", "child")
        for call in (agent.kv.keys, agent.kill, cluster.until_leader):
            try:
                call()
            except ConsulError as error:
                assert "from which this process was forked" in str(error)
            else:
                sys.exit("it has not said why not")
        with sync.Agent() as own:
            assert own.kv.keys() == []
"""


@pytest.mark.heavy_variants
@pytest.mark.parametrize("program", [KILLED_SCRIPT, CALLS], ids=["ports, connections and data", "calls and exit"])
def test_forked_child_does_not_affect_parent_agent(program, tmp_path):
    words = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", BEGINNING + program, str(tmp_path)]
    done = subprocess.run(words, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")
