"""Servers copy their backups to a bucket. A dictionary stands in for the copying process and the store."""

import asyncio
import json
import posixpath
import sys

import pytest

from tests.sim.backup_support import FOLDER, list_backups, node_findings
from tests.sim.enrollment_support import simulate

S3 = {"bucket": "b", "access_key_id": "HUSH1", "secret_access_key": "HUSH2"}
OFTEN = {"interval": "20s", "retain": 3, "s3": S3}


class Store:
    """`refused` has the operations that fail, and `hung` those that never end."""

    def __init__(self, site):
        self.site, self.objects, self.calls = site, {}, []
        self.refused, self.hung, self.spoils = set(), set(), False
        site.secrets.add("HUSH")

    def serve(self, node):
        async def run(arguments, stdin):
            assert "HUSH" not in " ".join(arguments)
            request = json.loads(stdin)
            operation = request["operation"]
            self.calls.append(operation)
            await asyncio.sleep(1e6 if operation in self.hung else 0.1)
            if operation in self.refused:
                return 1, f"{operation} is refused: allow it".encode()
            return self._perform(node, operation, request["arguments"])

        node.host.commands[sys.executable] = run
        return node

    def _perform(self, node, operation, arguments):
        if operation == "sizes":  # with foreign names too, which the server must leave alone
            return 0, json.dumps({name: len(data) for name, data in self.objects.items()}).encode()
        if operation == "copy":
            data = self.site.files(node).read(arguments["path"])
            self.objects[posixpath.basename(arguments["path"])] = data[::-1] if self.spoils else data
            return (1, b"the copy differs") if self.spoils else (0, b"null")
        for name in arguments["names"]:
            del self.objects[name]
        return 0, b"null"


def on_disks(site, *nodes):
    return {
        posixpath.basename(path): site.files(node).read(path) for node in nodes for path in list_backups(site, node)
    }


async def found_with_bucket(site, **backup):
    store = Store(site)
    return store, store.serve(await site.found(backup={**OFTEN, **backup}))


@pytest.mark.gate
def test_backups_are_uploaded_and_only_own_expired_copies_pruned():
    async def scenario(site):
        store, node = await found_with_bucket(site)
        await asyncio.sleep(10)
        (first,) = store.objects
        suffix = first.partition("-")[2]
        foreign_names = (
            "notes.txt",
            "20000101T000000Z-n1-00000000.backup",
            f"20000101T000000Z-x-{suffix}",
            f"{first}.bak",
        )
        foreign = dict.fromkeys(foreign_names, b"foreign")
        store.objects |= foreign
        await site.ok("PUT /v1/snapshot", await site.snapshot())
        await asyncio.sleep(100)
        assert store.objects == on_disks(site, node) | foreign
        assert first not in store.objects
        assert len([name for name in store.objects if "before-restore" in name]) == 1
        assert "backup-copy-failing" not in await node_findings(site, node)
        assert "HUSH" not in json.dumps(await site.ok("GET /v1/agent/self")) + repr(node.agent.options)

    simulate(scenario)


@pytest.mark.gate
def test_no_copy_is_deleted_when_pruning_is_disabled():
    async def scenario(site):
        store, node = await found_with_bucket(site, s3={**S3, "prune": False})
        await asyncio.sleep(90)
        assert (len(store.objects), len(list_backups(site, node)), "delete" in store.calls) == (5, 3, False)

    simulate(scenario)


@pytest.mark.heavy_variants
@pytest.mark.parametrize("operation", ["sizes", "copy", "delete"])
def test_rejected_upload_is_reported_and_retried_with_backoff(operation):
    async def scenario(site):
        store, node = await found_with_bucket(site, retain=1)
        await asyncio.sleep(10)
        objects_before, store.calls, store.refused = dict(store.objects), [], {operation}
        await asyncio.sleep(100)
        assert f"{operation} is refused: allow it" in (await node_findings(site, node))["backup-copy-failing"]
        assert len([line for line in site.log if "is refused" in line]) == 1
        assert store.calls.count(operation) == 5
        assert objects_before.items() <= store.objects.items()
        store.refused = set()
        await asyncio.sleep(80)
        assert store.objects == on_disks(site, node)
        assert "backup-copy-failing" not in await node_findings(site, node)

    simulate(scenario)


@pytest.mark.gate
def test_hung_s3_upload_raises_finding_without_blocking_backups_or_shutdown():
    async def scenario(site):
        store, node = await found_with_bucket(site, retain=10)
        store.hung = {"copy"}
        await asyncio.sleep(80)
        assert "overdue" in (await node_findings(site, node))["backup-copy-failing"]
        await asyncio.sleep(50)
        assert "did not finish within 120s" in (await node_findings(site, node))["backup-copy-failing"]
        await asyncio.sleep(5)
        assert len(list_backups(site, node)) == 7
        async with asyncio.timeout(5):
            await site.cluster.stop()

    simulate(scenario)


@pytest.mark.parametrize("restarts", [False, True])
def test_unverified_copy_is_uploaded_again(restarts):
    async def scenario(site):
        store, node = await found_with_bucket(site, interval="1h")
        store.spoils = True
        await asyncio.sleep(8)
        assert store.objects.keys() == on_disks(site, node).keys() and store.objects != on_disks(site, node)
        store.spoils = False
        if restarts:
            node.kill()
            node.start()
        await asyncio.sleep(15)
        assert store.objects == on_disks(site, node)

    simulate(scenario)


def test_damaged_local_backup_does_not_affect_remote_copy():
    async def scenario(site):
        store, node = await found_with_bucket(site, retain=5)
        await asyncio.sleep(30)
        objects_before = dict(store.objects)
        lost_path, damaged_path = list_backups(site, node)
        site.files(node).remove(lost_path)
        site.files(node).write_atomic(damaged_path, site.files(node).read(damaged_path)[:-1])
        await asyncio.sleep(20)
        assert objects_before.items() < store.objects.items()
        assert [line for line in site.log if "not copying" in line and FOLDER in line]

    simulate(scenario)


@pytest.mark.long
def test_all_servers_upload_to_shared_bucket_and_report_failures():
    async def scenario(site):
        store, add = Store(site), site.add
        site.add = lambda *args, **kwargs: store.serve(add(*args, **kwargs))
        *servers, client = await site.whole(backup=OFTEN)
        leader = site.cluster.leader
        leader.kill()
        await asyncio.sleep(70)
        leader.start()
        await asyncio.sleep(30)
        await site.cluster.until("equal copies", lambda: store.objects == on_disks(site, *servers), 10)
        assert len(store.objects) == 9
        store.refused = {"copy"}
        await asyncio.sleep(50)
        all_findings = (await site.ok("GET /v1/status/diagnosis", at=client))["Findings"]
        assert {finding["Node"] for finding in all_findings if finding["Kind"] == "backup-copy-failing"} == {
            "n1",
            "n2",
            "n3",
        }

    simulate(scenario)
