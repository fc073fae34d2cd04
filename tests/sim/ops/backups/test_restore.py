"""`agent -init -restore`: a new first server from a backup, to which the surviving machines return."""

import asyncio
import errno
import gzip
import json

import pytest

from pyconsul_agent.ops.cluster.recovery.restore import SETTLE_S
from pyconsul_agent.ops.monitoring.findings.driver import INTERVAL_S
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.wire.backup import encode_keys
from tests.sim.backup_support import list_backups, node_findings
from tests.sim.enrollment_support import ROUTES, simulate

FLAGS = {"restore": "/archive", "backup_key_file": "/key"}
OFTEN = {"interval": "10s"}


async def save_backup(site, node):
    """A backup with the key `saved`, and its key file."""
    await site.ok("PUT /v1/kv/saved", "1")
    await asyncio.sleep(11)
    site.secrets.add(site.read(node, "backup.key").strip())
    return {
        "/archive": site.files(node).read(list_backups(site, node)[-1]),
        "/key": site.read(node, "backup.key").encode(),
    }


def restorer(site, copies, in_place_of=None, **flags):
    """A machine with these files that is not started: a new one, or one whose disk was lost."""
    if node := in_place_of:
        node.host.disk.wipe()
        node.flags |= flags
    else:
        node = site.add(name=flags.pop("node_name", None), **flags)
    node.init, node.init_flags = True, dict(FLAGS)
    for path, data in copies.items():
        site.files(node).write_atomic(path, data)
    return node


async def rotate(site, subject):
    await site.ok(f"POST {ROUTES}rotation", {"Subject": subject})
    await site.settled()


async def list_keys(site, node=None):
    return await site.ok("GET /v1/kv/?keys", at=node)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("is_moved", "name"),
    [
        (True, "new"),
        pytest.param(False, "n1", marks=pytest.mark.long),
        pytest.param(True, "n1", marks=pytest.mark.long),
        pytest.param(False, "new", marks=pytest.mark.long),
    ],
)
def test_machines_rejoin_even_if_enrolled_after_backup(is_moved, name):
    async def scenario(site):
        first = await site.found(backup=OFTEN)
        lost_server, client = [await site.join(await site.token(role)) for role in ("server", "client")]
        copies = await save_backup(site, first)
        survivor, late_client = [await site.join(await site.token(role)) for role in ("server", "client")]
        await asyncio.sleep(15)
        if not is_moved:
            await rotate(site, "gossip")
        await site.ok("PUT /v1/kv/later", "1")
        last_index = first.raft.last_index
        first.kill()
        lost_server.kill()
        new = restorer(site, copies, None if is_moved else first, node_name=name)
        new.start()
        await asyncio.sleep(45)
        await site.serving(new, survivor, client, late_client)
        assert await list_keys(site, survivor) == ["saved", "up"]
        assert new.raft.last_index > last_index
        assert site.grant(survivor)["Role"] == "server"
        assert 1 not in survivor.exit_codes
        assert "before-restore-" in (await node_findings(site, survivor))["data-set-aside"]

        lost_server.start()
        await asyncio.sleep(45)
        assert await site.voters() == sorted([name, "n2", "n4"])
        await site.ok("PUT /v1/kv/since", "1")
        new.kill()
        await site.serving(client)
        new.start()
        await site.serving(new)
        assert await list_keys(site) == ["saved", "since", "up"]

    simulate(scenario)


@pytest.mark.heavy
def test_cluster_with_quorum_is_not_restored_or_split():
    async def scenario(site):
        first, second, third, client = await site.whole(backup=OFTEN)
        copies = await save_backup(site, first)
        await site.ok("PUT /v1/kv/later", "1")
        first.kill()
        new = restorer(site, copies)
        assert "cluster has a quorum (10.0.0.2:8300, 10.0.0.3:8300): enroll" in await site.refusal(new)

        site.world.network.partition([[new.ip], [second.ip, third.ip, client.ip]])
        new.start()
        await asyncio.sleep(20)
        assert new.raft.is_leader
        site.world.network.heal()
        await site.cluster.until("the restored server stops", lambda: not new.process.running, 90)
        assert any("before the restore still has a leader" in line for line in site.log)
        await site.serving(second, third, client)
        assert "later" in await list_keys(site, client)

    simulate(scenario)


@pytest.mark.heavy
def test_backup_from_before_a_new_ca_is_refused_while_a_server_survives():
    async def scenario(site):
        first, second, *_ = await site.whole(backup=OFTEN)
        copies = await save_backup(site, first)
        await rotate(site, "ca")
        first.kill()
        second.kill()
        await asyncio.sleep(20)
        refusal = await site.refusal(restorer(site, copies))
        assert "the CA was replaced after this archive" in refusal
        assert "from the server at 10.0.0.3:8300" in refusal

    simulate(scenario)


@pytest.mark.long
def test_backup_with_outdated_ca_is_refused_while_newer_server_runs():
    async def scenario(site):
        first = await site.found(backup=OFTEN)
        second, _ = [await site.join(await site.token(role)) for role in ("server", "client")]
        copies = await save_backup(site, first)
        await rotate(site, "ca")
        first.kill()
        await asyncio.sleep(10)
        new = restorer(site, copies, first)
        assert "restore the newest backup from the server at 10.0.0.2:8300" in await site.refusal(new)
        second.kill()
        new.start()
        await asyncio.sleep(200)
        (line,) = [line for line in site.log if "have not returned" in line]
        assert "n2 n3" in line

    simulate(scenario)


@pytest.mark.gate
def test_restore_can_be_retried_after_bad_input_or_power_loss():
    async def scenario(site):
        first = await site.found(backup=OFTEN)
        await site.join(await site.token(), name="app")
        copies = await save_backup(site, first)
        plain_archive = await site.snapshot()
        first.kill()
        site.cluster.nodes["n2"].kill()
        node = restorer(site, copies, first)
        for replaced_files, flags, cause in (
            ({"/key": encode_keys([bytes(32)])}, {}, "saved with another key"),
            ({"/key": b"x"}, {}, "-backup-key-file: cannot use /key: the key file is damaged"),
            ({"/archive": copies["/archive"][:-1]}, {}, "truncated or damaged"),
            ({"/archive": plain_archive[:-9]}, {}, "truncated or damaged"),
            ({"/archive": gzip.compress(b"foreign" * 99)}, {}, "truncated or damaged"),
            ({"/archive": b""}, {}, "neither a backup nor a snapshot"),
            ({}, {"datacenter": "dc2"}, "needs -datacenter=dc1"),
            ({}, {"node_name": "APP"}, "app is a client in the archive"),
        ):
            before = dict(node.flags)
            assert cause in await site.refusal(restorer(site, copies | replaced_files, node, **flags))
            node.flags = before
        for overrides, cause in (
            ({"backup_key_file": None}, "with -backup-key-file"),
            ({"restore": "/no"}, "no such file"),
        ):
            node.init_flags = FLAGS | overrides
            assert cause in await site.refusal(node)
        node.init_flags = {"restore": "/archive"}
        site.files(node).write_atomic("/archive", plain_archive)
        for name in ("restore.json", "enrollment.json"):
            node.host.disk.fail("write", errno.ENOSPC, prefix=f"{DATA_DIR}/{name}")
            assert "no space left" in await site.refusal(node)
        for step in range(20):
            node.start()
            await asyncio.sleep(SETTLE_S + 0.001 * 1.4**step)
            node.kill(power_loss=True)
        node.start()
        await site.serving(node)
        assert await list_keys(site) == ["saved", "up"]
        assert json.loads(site.read(node, "enrollment.json"))["RestoredFrom"] == "/archive"

    simulate(scenario)


@pytest.mark.heavy
def test_removal_of_lost_servers_propagates_to_client():
    async def scenario(site):
        *lost_servers, client = await site.whole(backup=OFTEN)
        copies = await save_backup(site, lost_servers[0])
        for server in lost_servers:
            server.kill()
        await asyncio.sleep(30)
        new = restorer(site, copies)
        new.start()
        await site.serving(new, client)
        for server in lost_servers:
            await site.ok(f"DELETE {ROUTES}machines", {"Subject": server.name})
            await site.settled()
        await asyncio.sleep(INTERVAL_S)  # the client shows the result of the leader's last self-check
        assert (await site.ok("GET /v1/status/diagnosis", at=client))["Findings"] == []
        await site.join(await site.token("server"), name="n2", retry_join=[new.ip])

    simulate(scenario)
