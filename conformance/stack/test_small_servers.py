"""No application can stop servers that have small disks and a memory limit, or make Vault unreadable."""

import json
import os
import secrets
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from conformance.stack.lived_in import lived_in_cluster
from tests.support.programs import program
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

MIB = 2**20
MEMORY_BYTES = 220 * MIB
VALUE_BYTES = 400_000
REFUSED_STATUS = 507
LEAKS_MAX = 1500
CGROUPS = Path("/sys/fs/cgroup")


@pytest.fixture
def limit_memory(lan):
    """Provide a function that starts a server's future agents in a cgroup with a memory limit."""
    own_cgroups = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    if "memory" in own_cgroups:
        parent, limit_file = CGROUPS / f"memory{own_cgroups['memory']}", "memory.limit_in_bytes"
        mount = (
            f"mount -t tmpfs none {CGROUPS}; mkdir {CGROUPS}/memory; mount -t cgroup -o memory none {CGROUPS}/memory"
        )
    else:
        parent, limit_file, mount = CGROUPS, "memory.max", f"mount -t cgroup2 none {CGROUPS}"
    groups = []

    def limit(server):
        group = parent / f"pyconsul-test-{secrets.token_hex(4)}"
        group.mkdir()
        groups.append(group)
        (group / limit_file).write_text(str(MEMORY_BYTES))
        server.run(mount)
        command = server.path("/run/pyconsul").read_text()
        server.write("/run/pyconsul", f'[ "$1" != agent ] || echo $$ > {group}/cgroup.procs\n{command}')

    yield limit
    lan.power_off()
    for group in groups:
        wait_for(lambda group=group: not (group / "cgroup.procs").read_text(), "the agent has ended")
        group.rmdir()


def give_small_disk(server, size_bytes):
    image = f"{server}-disk.img"
    server.run(f"truncate -s {size_bytes} {image}; {program('mkfs.ext4')} -q -m 0 {image}")
    server.run(f"mkdir /var/lib/pyconsul; mount -o loop {image} /var/lib/pyconsul; rmdir /var/lib/pyconsul/lost+found")


@pytest.mark.parametrize(("disk_bytes", "resource"), [(200 * MIB, "disk space"), (2000 * MIB, "memory")])
def test_small_servers_accept_rewrites_but_refuse_unbounded_growth(lan, limit_memory, disk_bytes, resource):
    def prepare_server(server):
        give_small_disk(server, disk_bytes)
        limit_memory(server)

    with lived_in_cluster(lan, prepare_server=prepare_server) as cluster:
        admin = cluster.admin

        def put(path, body):
            data = body if isinstance(body, bytes) else json.dumps(body).encode()
            return cluster.client.call(f"PUT {path}", data, token=admin)

        def leak(write):
            """Return the first refusal. Other errors, such as an election on a busy machine, do not end the leak."""
            return next(reply for number in range(LEAKS_MAX) if (reply := write(number)).status == REFUSED_STATUS)

        rewrites = 10 * disk_bytes // VALUE_BYTES if resource == "disk space" else 500
        with ThreadPoolExecutor(3) as pool:
            statuses = list(pool.map(lambda _: put("/v1/kv/busy", os.urandom(VALUE_BYTES)).status, range(rewrites)))
        print(f"{statuses.count(200)} of {rewrites} rewrites succeeded")
        assert REFUSED_STATUS not in statuses and statuses.count(200) > 0.95 * rewrites

        refusal = leak(lambda number: put(f"/v1/kv/leak/{number}", os.urandom(VALUE_BYTES)))
        print(len(cluster.api("GET /v1/kv/leak/?keys")), "keys:", refusal.body.decode())
        assert resource.encode() in refusal.body
        padding = "x" * 100_000
        leak(lambda number: put("/v1/session/create", {"Name": padding}))
        leak(lambda number: put("/v1/acl/token", {"Description": padding}))
        node = {"Node": "leaky", "Address": "192.0.2.1"}
        leak(
            lambda number: put(
                "/v1/catalog/register", {**node, "Service": {"Service": f"s{number}", "Tags": [padding]}}
            )
        )

        def summaries():
            findings = cluster.api("GET /v1/status/diagnosis", at=cluster.leader())["Findings"]
            return [finding["Summary"] for finding in findings if finding["Kind"].startswith("quota-")]

        print(wait_for(lambda: [text for text in summaries() if "leak/" in text], "a finding", detail=summaries))
        assert cluster.vault("read -field=password secret/db").strip() == "number-1"
        count = cluster.count()
        wait_for(lambda: cluster.count() > count, "the lock holder still writes")

        cluster.api("DELETE /v1/kv/leak/?recurse")
        wait_for(lambda: put("/v1/kv/new", os.urandom(VALUE_BYTES)).status == 200, "the refusal ends", timeout_s=120)
        for server in cluster.servers:
            server.run("systemctl is-active pyconsul")
            print(server, server.run("du -sm /var/lib/pyconsul/raft/* /var/lib/pyconsul/backups | xargs"))
            print(server.run("grep VmHWM /proc/$(cat /run/units/pyconsul.pid)/status"))
        cluster.change_secrets()
        cluster.assert_unharmed()
