"""`backup verify` and `cluster recover` on files, and the Connect CA in a restored snapshot."""

import asyncio
import io

import pytest

from pyconsul_agent.cli.main import main
from pyconsul_agent.env.real import real_env
from pyconsul_agent.ops.cluster.recovery import sealed_ca
from pyconsul_agent.wire import backup
from tests.sim.enrollment_support import simulate
from tests.sim.takeover_support import QUIET, restore, wait_until_leader

CA_KEY = sealed_ca.new_key_text()
ROOTS = "GET /v1/connect/ca/roots"


def run(line):
    out = io.StringIO()
    code = main(line.split(), out=out, err=out, stdin=io.BytesIO(), environ={}, make_env=real_env)
    return code, out.getvalue()


def seal_archive(archive, tmp_path):
    (tmp_path / "clear.snap").write_bytes(archive)
    with open(tmp_path / "clear.snap", "rb") as file:
        return b"".join(sealed_ca.ArchivedCA(file).encrypted_archive(sealed_ca.parse_key(CA_KEY, "")))


@pytest.mark.heavy
def test_restore_uses_the_ca_key_next_to_a_snapshot(tmp_path):
    async def scenario(site):
        site.flags = QUIET
        server = await site.found()
        await asyncio.sleep(2)
        root, archive = (await site.ok(ROOTS))["ActiveRootID"], seal_archive(await site.snapshot(), tmp_path)
        server.kill()
        new = site.add()
        site.files(new).write_atomic("/consul-ca.key", CA_KEY)
        await wait_until_leader(site, restore(site, new, archive))
        assert root and (await site.ok(ROOTS))["ActiveRootID"] == root

    simulate(scenario)


@pytest.mark.heavy
def test_restore_without_the_ca_key_needs_a_flag(tmp_path):
    async def scenario(site):
        site.flags = QUIET
        server = await site.found()
        await asyncio.sleep(2)
        root, archive = (await site.ok(ROOTS))["ActiveRootID"], seal_archive(await site.snapshot(), tmp_path)
        server.kill()
        new = site.add()
        site.files(new).write_atomic("/archive", archive)
        new.init, new.join_token, new.init_flags = True, None, {"restore": "/archive"}
        assert "-skip-encrypted-ca" in await site.refusal(new)
        await wait_until_leader(site, restore(site, new, archive, skips_encrypted_ca=True))
        await asyncio.sleep(2)
        assert (await site.ok(ROOTS))["ActiveRootID"] not in ("", root)

    simulate(scenario)


@pytest.mark.heavy
def test_backup_verify_accepts_only_restorable_archives(tmp_path):
    archives = []

    async def scenario(site):
        await site.found(**QUIET)
        await asyncio.sleep(2)
        await site.ok("PUT /v1/kv/color", "blue")
        archives.append(seal_archive(await site.snapshot(), tmp_path))

    simulate(scenario)
    path = tmp_path / "a.snap"
    path.write_bytes(archives[0])
    code, output = run(f"backup verify {path}")
    assert (code, "consul-ca.key is not next to the file" in output) == (1, True)
    assert ["Keys", "1"] in [line.split() for line in output.splitlines()]
    (tmp_path / "consul-ca.key").write_bytes(CA_KEY)
    assert run(f"backup verify {path}")[0] == 0
    (tmp_path / "consul-ca.key").write_bytes(sealed_ca.new_key_text())
    code, output = run(f"backup verify {path}")
    assert (code, "saved with another key" in output) == (1, True)
    path.write_bytes(archives[0][:-40])
    code, output = run(f"backup verify {path}")
    assert (code, backup.DAMAGED_MESSAGE in output) == (1, True)


def test_cluster_recover_without_data_suggests_restore(tmp_path):
    code, output = run(f"cluster recover -data-dir={tmp_path}")
    assert (code, "agent -init -restore=FILE" in output) == (1, True)
