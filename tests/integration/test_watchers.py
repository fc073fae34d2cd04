"""Real agents with ACLs: watchers at a client agent miss none of many close pairs of changes."""

import http.client
import json
import random
import threading
import time

import pytest

from tests.support.acl import MANAGEMENT
from tests.support.addresses import worker_ip
from tests.support.agents import Agent
from tests.support.tiers import in_ci, in_full
from tests.support.waiting import wait_for

WATCHERS = 10
TOKEN = {"X-Consul-Token": MANAGEMENT}
ACLS = (
    f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ master = "{MANAGEMENT}" agent = "{MANAGEMENT}" }} }}'
)


@pytest.mark.parametrize("pairs", [in_ci(100), in_full(2000)])
def test_watchers_do_not_miss_second_of_two_rapid_changes(pairs, tmp_path):
    server = Agent(tmp_path, worker_ip("127.0.2.71"), "server", "-server", "-bootstrap", ACLS, "-log-level=info")
    client = Agent(tmp_path, worker_ip("127.0.2.72"), "client", f"-retry-join={server.ip}", "-retry-interval=1s", ACLS)
    ports, draw, stopped = [0] * WATCHERS, random.Random(1), threading.Event()

    def change(port):
        body = {"Node": "x", "Address": "10.0.0.1", "Service": {"Service": "web", "Port": port}}
        return server.call("PUT", "/v1/catalog/register", json.dumps(body).encode(), TOKEN).status == 200

    def watch(place):
        connection, index = http.client.HTTPConnection(client.ip, client.http_port), "0"
        while not stopped.is_set():
            try:
                connection.request("GET", f"/v1/health/service/web?index={index}&wait=10m", headers=TOKEN)
                answer = connection.getresponse()
                body = answer.read()
            except OSError, http.client.HTTPException:  # the agent has ended
                break
            if answer.status == 200:
                ports[place], index = json.loads(body)[0]["Service"]["Port"], answer.headers["X-Consul-Index"]
        connection.close()

    watchers = [threading.Thread(target=watch, args=(place,)) for place in range(WATCHERS)]
    try:
        server.start()
        client.start()
        wait_for(lambda: change(1), what="the first write")
        wait_for(lambda: client.call("GET", "/v1/health/service/web", None, TOKEN).json(), what="the client agent")
        for watcher in watchers:
            watcher.start()
        for port in range(3, 2 * pairs + 2, 2):
            assert change(port - 1)
            time.sleep(draw.uniform(0, 0.003))
            assert change(port)
            wait_for(lambda port=port: set(ports) == {port}, every_s=0.002, what=f"port {port} at all watchers")
    finally:
        stopped.set()
        client.kill()
        server.kill()
        for watcher in filter(threading.Thread.is_alive, watchers):
            watcher.join()
    client.assert_clean()
