"""Three servers and a client with 256 MiB each survive leaks and large reads, and Vault keeps working.

Run it with `-s` to see the time of each step and the peak memory of each agent.
"""

import base64
import http.client
import itertools
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from conformance.clients.installs import conda_programs
from conformance.containers.engine import Containers
from conformance.containers.load import HTTP_PORT, ask
from conformance.containers.vaults import Vaults
from scripts.lib.host.speed import SLOWNESS
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.docker, pytest.mark.long]

MIB = 2**20
QUOTA_STATUS = 507
WRITERS = 4
WRITES_MAX = 20_000
WRITE_TIMEOUT_S = 10.0
READERS = 50
READ_TIMEOUT_S = 180.0
RECOVERY_S = 30.0
RAFT_TIMING = ("-hcl", f"performance {{ raft_multiplier = {min(round(SLOWNESS), 10)} }}")
"""The image's value on an idle machine. On a busy one, servers would be replaced while they wait for a processor."""
TRANSACTION_OPERATIONS = 64
SMALL_VALUE = base64.b64encode(b"x" * 100).decode()
LARGE_VALUE = "x" * 400_000
LEAKY_NODE = {"Node": "leaky", "Address": "192.0.2.1"}
KEY_READS = (
    "kv/leak/?recurse",
    "kv/leak/?keys",
    "kv/leak/1/?recurse",
    "kv/leak/1/?recurse&pretty",
    "kv/?keys&separator=/",
)
CATALOG_READS = (
    "session/list?",
    "catalog/services?",
    "catalog/node/leaky?",
    "catalog/service/leak-1?",
    "health/service/leak-2?cached",
    "health/service/leak-3?filter=Service.Port==80",
    "internal/ui/services?",
)


def small_keys(number):
    directory = f"leak/{number % 16}/{number}"
    keys = (f"{directory}/{position}" for position in range(TRANSACTION_OPERATIONS))
    return "/v1/txn", [{"KV": {"Verb": "set", "Key": key, "Value": SMALL_VALUE}} for key in keys]


def large_key(number):
    return f"/v1/kv/leak/{number % 16}/{number}", LARGE_VALUE


def session(number):
    return "/v1/session/create", {"Name": f"job-{number}", "Node": "leaky", "NodeChecks": [], "TTL": "1h"}


def services(number):
    names = (f"leak-{number}-{position}" for position in range(TRANSACTION_OPERATIONS))
    instances = ({"ID": name, "Service": f"leak-{number % 8}", "Port": 80, "Tags": [name]} for name in names)
    return "/v1/txn", [{"Service": {"Verb": "set", "Node": "leaky", "Service": instance}} for instance in instances]


def read_outcome(host, path):
    """Read a whole response without keeping it. Return `ok`, `too large`, or any other error."""
    connection = http.client.HTTPConnection(host, HTTP_PORT, timeout=READ_TIMEOUT_S)
    try:
        connection.request("GET", f"/v1/{path}")
        response = connection.getresponse()
        start = response.read(MIB)
        while response.read(MIB):
            pass
    finally:
        connection.close()
    if response.status == 200:
        return "ok"
    return "too large" if b"too large for an agent's memory limit" in start else f"{response.status} {start[:200]}"


class SmallCluster:
    """What applications do to the cluster. They write through the client."""

    def __init__(self, containers):
        self.containers = containers
        self.nodes = list(containers.nodes.values())
        self.client = self.nodes[-1]
        self.failed_reads = []
        self._started_at = time.monotonic()

    def start(self):
        self.containers.create_network()
        for node in self.nodes:
            self.containers.create(node)
        self.wait_until_healthy()
        self.call("PUT", "/v1/catalog/register", LEAKY_NODE)

    def call(self, method, path, body=None):
        status, answer = ask(self.containers.host(self.client), method, path, body, timeout_s=RECOVERY_S)
        if status != 200:
            raise ValueError(f"{method} {path}: {status} {answer}")
        return answer

    def wait_until_healthy(self):
        wait_for(lambda: self.call("GET", "/v1/operator/autopilot/health")["FailureTolerance"], "three healthy voters")

    def follower(self):
        leader = self.call("GET", "/v1/status/leader")
        return next(node for node in self.containers.servers if f"{self.containers.address(node)}:8300" != leader)

    def report(self, step):
        """Print the peak memory of the agents, and assert that none was killed."""
        for node in self.nodes:
            state = self.containers.inspect(node)["State"]
            assert state["Running"] and not state["OOMKilled"], f"{node.name} was killed: {step}"
        peaks = [self.containers.peak_memory_bytes(node) // MIB if node.state == "up" else "-" for node in self.nodes]
        print(f"{time.monotonic() - self._started_at:4.0f} s, peak MiB of servers and client {peaks}: {step}")

    def leak(self, make_write):
        """Write until the quota refuses it. Every earlier write must succeed in time."""
        numbers = itertools.count()
        durations_s = []

        def write_until_refused(_):
            while (number := next(numbers)) < WRITES_MAX:
                path, body = make_write(number)
                sent_at = time.monotonic()
                status, _ = ask(self.containers.host(self.client), "PUT", path, body, timeout_s=WRITE_TIMEOUT_S)
                durations_s.append(time.monotonic() - sent_at)
                if status != 200:
                    return status
            return None

        with ThreadPoolExecutor(WRITERS) as pool:
            statuses = set(pool.map(write_until_refused, range(WRITERS)))
        self.report(f"{len(durations_s)} writes of {make_write.__name__}, the slowest in {max(durations_s):.1f} s")
        assert statuses == {QUOTA_STATUS}

    def read_everything(self, paths):
        """Make `READERS` reads at once, at all agents. A read may fail only because it could never fit."""
        forms = itertools.product(("", "&stale", "&consistent"), paths)
        forms = [path + ("" if "cached" in path else mode) for mode, path in forms]
        hosts = [self.containers.host(self.nodes[number % len(self.nodes)]) for number in range(READERS)]
        targets = [forms[number * len(forms) // READERS] for number in range(READERS)]
        with ThreadPoolExecutor(READERS) as pool:
            outcomes = list(pool.map(read_outcome, hosts, targets))
        self.report(f"reads: {dict(Counter(outcomes))}")
        for path, outcome in zip(targets, outcomes, strict=True):
            is_whole_leak = path.startswith(KEY_READS[0])
            if outcome != "ok" and not (is_whole_leak and outcome == "too large"):
                self.failed_reads.append((path, outcome))

    def delete_keys(self, prefix):
        """Delete a tree, and assert that a new large key is accepted in time."""
        deleted_at = time.monotonic()
        self.call("DELETE", f"/v1/kv/{prefix}?recurse")
        wait_for(lambda: self.call("PUT", f"/v1/kv/new/{deleted_at}", LARGE_VALUE), "a new key", timeout_s=RECOVERY_S)
        waited_s = time.monotonic() - deleted_at
        self.report(f"deleted {prefix}, and a new key was accepted after {waited_s:.1f} s")
        assert waited_s < RECOVERY_S

    def delete_services_and_sessions(self):
        """Delete the leaked services in transactions, and then their node, which ends its sessions."""
        instances = self.call("GET", "/v1/catalog/node/leaky")["Services"].values()
        names = ({"ID": instance["ID"], "Service": instance["Service"]} for instance in instances)
        deletions = [{"Service": {"Verb": "delete", "Node": "leaky", "Service": name}} for name in names]
        for start in range(0, len(deletions), TRANSACTION_OPERATIONS):
            self.call("PUT", "/v1/txn", deletions[start : start + TRANSACTION_OPERATIONS])
        self.call("PUT", "/v1/catalog/deregister", LEAKY_NODE)
        assert self.call("GET", "/v1/session/node/leaky") == []


def leak_keys_while_a_server_misses_some(cluster, vaults):
    """The follower returns with a full state of small keys, and installs a snapshot that is full of large ones."""
    cluster.leak(small_keys)
    vaults.renew()
    cluster.read_everything(KEY_READS)
    follower = cluster.follower()
    cluster.containers.pause(follower)
    cluster.delete_keys("leak/")
    cluster.leak(large_key)
    vaults.renew()
    for number in range(200):  # push the follower's next entry out of the leader's log
        cluster.call("PUT", "/v1/kv/leak/0/0", f"{number:04}{LARGE_VALUE[4:]}")
    cluster.containers.heal(follower)
    wait_for(lambda: "snapshot installed" in cluster.containers.log(follower), "the follower installs a snapshot")
    cluster.wait_until_healthy()
    cluster.report(f"{follower.name} installed a snapshot")


def leak_sessions_and_services(cluster, vaults):
    """Large keys fill most of the quota, because each session takes a request of its own."""
    cluster.delete_keys("leak/2/")
    cluster.leak(session)
    vaults.fail_over()
    vaults.renew()
    cluster.report("Vault failed over")
    for directory in range(3, 7):
        cluster.call("DELETE", f"/v1/kv/leak/{directory}/?recurse")
    cluster.leak(services)
    cluster.read_everything(KEY_READS + CATALOG_READS)
    vaults.renew()


def test_agents_with_256_mib_survive_leaks_and_reads_and_vault_keeps_working(image, tmp_path):
    flags = RAFT_TIMING
    containers = Containers(
        image, "pyconsul-small", "172.28.6", "127.28.6", servers=3, clients=1, memory="256m", flags=flags
    )
    cluster = SmallCluster(containers)
    vaults = Vaults(containers, cluster.client, image, str(conda_programs("stack") / "bin" / "vault"))
    try:
        vaults.remove()
        cluster.start()
        vaults.start()
        cluster.report("started")
        leak_keys_while_a_server_misses_some(cluster, vaults)
        leak_sessions_and_services(cluster, vaults)
        cluster.delete_keys("leak/")
        cluster.delete_services_and_sessions()
        vaults.renew()
        cluster.wait_until_healthy()
        cluster.report("done")
        assert cluster.failed_reads == []
    finally:
        for node in cluster.nodes:
            (tmp_path / f"{node.name}.log").write_text(containers.log(node))
        print(f"the logs are in {tmp_path}")
        vaults.remove()
        containers.remove()
