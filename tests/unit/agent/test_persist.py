"""Files of services and checks: which are taken back, purged or set aside, and what a restored check is allowed."""

import asyncio
import hashlib
import json
import random

import pytest

from pyconsul_agent.agent.checks.runners import CheckDependencies
from pyconsul_agent.agent.services.local import LocalState, NodeInfo
from pyconsul_agent.agent.services.persist import FILE_BYTES_MAX, HOST_ID_FILES, Persistence, TTLState, host_node_id
from pyconsul_agent.agent.services.registry import CheckSettings, Registry
from pyconsul_agent.env.real import RealFiles
from pyconsul_agent.sim.disk import SimDisk, SimFiles
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.structs.health import HealthCheck
from tests.support.loops import run_sim
from tests.support.raft_cluster import Recorder

MINUTE = duration(60)


def hashed_name(identity, kind="sha256"):
    return hashlib.new(kind, identity.encode()).hexdigest()


@pytest.fixture
def folder(tmp_path):
    for name in ("services", "checks/state"):
        (tmp_path / name).mkdir(parents=True)
    return tmp_path


async def run_inline(work):
    return work()


def open_persistence(folder, log=None, worker=run_inline, files=None):
    return Persistence(files or RealFiles(), str(folder), worker, log or Recorder())


def test_unchanged_check_state_is_rewritten_only_after_removal(folder):
    persistence, state = open_persistence(folder), TTLState("c", "passing", "", 100)
    persistence.save_state(state)
    persistence.save_state(TTLState("c", "passing", "", 100))
    assert persistence.queued_count == 1
    persistence.remove_check("c")
    persistence.save_state(state)
    assert persistence.load_state("c", 0) == state


def flush_writes(persistence):
    asyncio.run(persistence.wait_persisted(0))


def service(identity, **overrides):
    return json.dumps({"Token": "", "Service": {"ID": identity, "Service": identity}, "Source": "remote", **overrides})


def test_saved_state_is_restored(folder):
    saving = open_persistence(folder)
    saving.save_service(NodeService(id="web", service="web", tags=("a",)), "secret")
    check = CheckType(check_id="c", http="http://x", interval=MINUTE, header={"A": ("b",)}, python="", udp="")
    saving.save_check(HealthCheck(check_id="c", name="c"), check, "t")
    flush_writes(saving)
    (saved,) = open_persistence(folder).services()
    assert (saved.service.id, saved.service.tags, saved.token) == ("web", ("a",), "secret")
    (saved,) = open_persistence(folder).checks()
    assert (saved.definition, saved.token, saved.source) == (check, "t", "remote")
    text = (folder / "checks" / hashed_name("c")).read_text()
    assert "UDP" not in text and "Python" not in text  # an older Consul that reads it knows neither
    assert (folder / "services" / hashed_name("web")).stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"{",
        b"[1]",
        b"\xff\xfe",
        b'{"Source": "remote"}',
        b'{"Service": 5, "Source": "remote"}',
        b'{"Service": {"ID": 5}, "Source": "remote"}',
        b'{"Service": {"ID": ""}, "Source": "remote"}',
        b'{"Service": {"ID": "x", "Tags": {"a": 1}}, "Source": "remote"}',
        b'{"Service":' + b"[" * 100_000,
        b" " * (FILE_BYTES_MAX + 1),
    ],
)
def test_corrupt_file_is_reported_and_quarantined(folder, content):
    (folder / "services" / "0bad").write_bytes(content)
    (folder / "services" / hashed_name("good")).write_text(service("good"))
    log = Recorder()
    assert [saved.service.id for saved in open_persistence(folder, log).services()] == ["good"]
    ((_, message, pairs),) = log.lines
    assert message == "Moved a corrupt file aside" and pairs["path"].endswith("/services/0bad")
    assert (folder / "services" / "0bad.corrupt").read_bytes() == content
    assert [saved.service.id for saved in open_persistence(folder, log).services()] == ["good"]
    assert len(log.lines) == 1, "told once"


def test_corrupt_check_or_ttl_state_is_quarantined(folder):
    (folder / "checks" / "1bad").write_text('{"Check": {"CheckID": "c"}, "ChkType": 7, "Source": "remote"}')
    state = folder / "checks" / "state" / hashed_name("c")
    state.write_text('{"CheckID": "c", "Status": "passing", "Output": "", "Expires": "soon"}')
    assert open_persistence(folder).checks() == []
    assert open_persistence(folder).load_state("c", 0) is None
    assert (folder / "checks" / "1bad.corrupt").exists()
    assert (folder / "checks" / "state" / (hashed_name("c") + ".corrupt")).exists()


def test_md5_file_names_are_migrated(folder):
    (folder / "services" / hashed_name("web", "md5")).write_text(service("web"))
    assert [saved.service.id for saved in open_persistence(folder).services()] == ["web"]
    assert [path.name for path in (folder / "services").iterdir()] == [hashed_name("web")]
    removing = open_persistence(folder)
    removing.remove_service("web")
    flush_writes(removing)
    assert open_persistence(folder).services() == []


def test_service_with_unknown_source_is_purged_and_temp_files_are_skipped(folder):
    (folder / "services" / "x").write_text(service("x", Source="elsewhere"))
    (folder / "services" / ".y.abc.tmp").write_text(service("y"))
    (folder / "services" / "configs").mkdir()
    log = Recorder()
    purging = open_persistence(folder, log)
    assert purging.services() == []
    flush_writes(purging)
    assert not (folder / "services" / "x").exists()
    assert "unknown source" in log.lines[0][1]


# --- the queue -----------------------------------------------------------------------------------------------------


class GatedWorker:
    """A worker whose jobs wait until they are let go."""

    def __init__(self):
        self.jobs = 0
        self.go = asyncio.Event()

    async def __call__(self, work):
        self.jobs += 1
        await self.go.wait()
        return work()


def save(persistence, *names):
    for name in names:
        persistence.save_service(NodeService(id=name, service=name), "")


async def yield_to_loop():
    for _ in range(5):
        await asyncio.sleep(0)


def test_writes_are_batched_and_acknowledged_when_durable(folder):
    async def scenario():
        worker = GatedWorker()
        persistence = open_persistence(folder, worker=worker)
        save(persistence, "first")
        waiters = [asyncio.create_task(persistence.wait_persisted(0))]
        await yield_to_loop()
        for name in ("a", "b", "c"):
            since = persistence.queued_count
            save(persistence, name)
            waiters.append(asyncio.create_task(persistence.wait_persisted(since)))
        await yield_to_loop()
        assert not any(task.done() for task in waiters)
        assert not list((folder / "services").iterdir())
        worker.go.set()
        await asyncio.gather(*waiters)
        assert worker.jobs == 2
        assert len(list((folder / "services").iterdir())) == 4
        await persistence.wait_persisted(0)
        assert worker.jobs == 2, "nothing is left to write"

    asyncio.run(scenario())


def test_pending_writes_are_visible_to_readers(folder):
    (folder / "services" / hashed_name("old")).write_text(service("old"))
    persistence = open_persistence(folder, worker=GatedWorker())
    save(persistence, "new")
    persistence.remove_service("old")
    persistence.save_state(TTLState("c", "passing", "fine", 100))
    assert [saved.service.id for saved in persistence.services()] == ["new"]
    assert persistence.load_state("c", 99).output == "fine"
    assert persistence.load_state("c", 100) is None
    assert persistence.load_state("c", 99) is None, "it had expired"
    persistence.remove_service("new")
    assert persistence.services() == []


def test_last_write_wins_despite_cancelled_waiter(folder):
    async def scenario():
        worker = GatedWorker()
        persistence = open_persistence(folder, worker=worker)
        save(persistence, "web")
        cancelled_waiter = asyncio.create_task(persistence.wait_persisted(0))
        await yield_to_loop()
        cancelled_waiter.cancel()
        await asyncio.gather(cancelled_waiter, return_exceptions=True)
        persistence.save_service(NodeService(id="web", service="web", port=2), "")
        worker.go.set()
        await persistence.wait_persisted(0)
        assert worker.jobs == 2

    asyncio.run(scenario())
    assert [saved.service.port for saved in open_persistence(folder).services()] == [2]


class FullFor(RealFiles):
    """A disk without room for one service."""

    def __init__(self, identity):
        self._name = hashed_name(identity)

    def write_atomic(self, path, data, **kwargs):
        if path.endswith(self._name):
            raise OSError(28, "No space left on device")
        super().write_atomic(path, data, **kwargs)


def test_full_disk_fails_only_writers_whose_file_was_not_saved(folder):
    async def scenario():
        log, worker = Recorder(), GatedWorker()
        persistence = open_persistence(folder, log, worker, FullFor("bad"))
        outcomes = []
        for name in ("good", "bad", "fine"):
            since = persistence.queued_count
            save(persistence, name)
            outcomes.append(asyncio.create_task(persistence.wait_persisted(since)))
            await yield_to_loop()
        worker.go.set()
        good_outcome, bad_outcome, fine = await asyncio.gather(*outcomes, return_exceptions=True)
        assert (good_outcome, type(bad_outcome), fine) == (None, OSError, None)
        assert [line[1] for line in log.lines] == ["Cannot save a definition to disk"]
        await persistence.wait_persisted(persistence.queued_count)

    asyncio.run(scenario())
    assert sorted(saved.service.id for saved in open_persistence(folder).services()) == ["fine", "good"]


def test_full_disk_does_not_fail_noop_writers(folder):
    """The reaper of services waits so; an error would end it."""

    async def scenario():
        worker = GatedWorker()
        persistence = open_persistence(folder, worker=worker, files=FullFor("bad"))
        save(persistence, "bad")
        changer = asyncio.create_task(persistence.wait_persisted(0))
        await yield_to_loop()
        save(persistence, "bad")
        bystander = asyncio.create_task(persistence.wait_persisted(persistence.queued_count))
        await yield_to_loop()
        save(persistence, "bad")  # the same file again, so its change began before the bystander came and ends after
        worker.go.set()
        results = await asyncio.gather(changer, bystander, return_exceptions=True)
        assert [type(result) for result in results] == [OSError, type(None)]
        assert worker.jobs == 2

    asyncio.run(scenario())


@pytest.mark.parametrize("seed", range(40))
def test_saved_files_survive_power_loss(seed):
    disk = SimDisk(random.Random(seed))
    files = SimFiles(disk)
    files.make_dirs("/data")
    files.sync_dir("/")
    persistence = open_persistence("/data", files=files)
    save(persistence, "a", "b")
    persistence.save_check(HealthCheck(check_id="c", name="c"), CheckType(check_id="c", ttl=MINUTE), "")
    flush_writes(persistence)
    save(persistence, "never answered")
    disk.crash()
    after = open_persistence("/data", files=SimFiles(disk))
    assert [saved.service.id for saved in after.services()] == sorted(["a", "b"], key=hashed_name)
    assert [saved.check.check_id for saved in after.checks()] == ["c"]


# --- the registry over it ------------------------------------------------------------------------------------------


def run_with_registry(folder, scenario, *, log=None, **settings):
    """Run `scenario(registry)` over the files of `folder`."""

    async def whole(world):
        state = LocalState(NodeInfo("n", "id", "10.0.0.1", "dc1", {}, {}), on_change=lambda: None)
        tools = CheckDependencies(_Clock(), random.Random(1), *[None] * 8)
        registry = Registry(state, open_persistence(folder, log), CheckSettings(**settings), tools, log or Recorder())
        scenario(registry)
        await registry.stop()

    run_sim(1, whole)


class _Clock:
    def boottime(self):
        return 0.0

    def wall_ns(self):
        return 1_000 * 1_000_000_000


def test_maintenance_mode_survives_restart(folder):
    run_with_registry(folder, lambda registry: registry.set_node_maintenance(True, "tea", ""))
    body = json.loads((folder / "checks" / hashed_name("_node_maintenance")).read_text())
    assert (body["Source"], body["ChkType"]) == ("local", None)

    def again(registry):
        registry.restore()
        assert registry.state.check("_node_maintenance").notes == "tea"

    run_with_registry(folder, again)


@pytest.mark.parametrize(
    "check", [CheckType(script_args=("true",), interval=MINUTE), CheckType(python="a:b", interval=MINUTE)]
)
def test_restored_script_check_requires_permission_of_its_source(folder, check):
    (folder / "checks" / hashed_name("c")).write_text("")

    def save(registry):
        registry.add_check(CheckType(**{**_script_fields(check), "check_id": "c", "name": "c"}))

    run_with_registry(folder, save, scripts_remote=True)
    log = Recorder()

    def restore(registry):
        registry.restore()
        assert registry.state.check("c") is None

    run_with_registry(folder, restore, log=log, scripts_local=True)
    assert "Failed to restore check" in str(log.lines) and "remote calls" in str(log.lines)
    assert not (folder / "checks" / hashed_name("c")).exists()


def _script_fields(check):
    return {name: getattr(check, name) for name in ("script_args", "python", "interval")}


def test_orphaned_check_is_purged(folder):
    body = {"Check": {"CheckID": "c", "Name": "c", "ServiceID": "gone"}, "ChkType": {"TTL": 10**10}, "Source": "remote"}
    (folder / "checks" / hashed_name("c")).write_text(json.dumps(body))

    def restore(registry):
        registry.restore()
        assert registry.state.check("c") is None

    run_with_registry(folder, restore)
    assert not (folder / "checks" / hashed_name("c")).exists()


def test_ttl_status_is_restored_until_expiry(folder):
    def save(registry):
        registry.add_check(CheckType(check_id="c", name="c", ttl=MINUTE))
        registry.update_ttl("c", "passing", "fine")

    def restored(expected):
        def restore(registry):
            registry.restore()
            restored_check = registry.state.check("c")
            assert (restored_check.status, restored_check.output) == expected

        run_with_registry(folder, restore)

    run_with_registry(folder, save)
    restored(("passing", "fine"))
    state = folder / "checks" / "state" / hashed_name("c")
    state.write_text(state.read_text().replace("1060", "999"))
    restored(("critical", ""))
    assert not state.exists()


def test_subsecond_check_interval_logs_below_minimum_warning(folder):
    log = Recorder()

    def scenario(registry):
        registry.add_check(CheckType(check_id="c", name="c", tcp="h:1", interval=duration(0.5)))
        assert "interval below minimum" in str(log.lines)

    run_with_registry(folder, scenario, log=log)


def test_check_with_multiple_types_logs_ignored_types_once(folder, monkeypatch):
    log = Recorder()

    def scenario(registry):
        script = {"script_args": ("true",), "interval": MINUTE}
        registry.add_check(CheckType(check_id="d", name="d", docker_container_id="web", **script))
        for _ in range(2):
            registry.add_check(CheckType(check_id="c", name="c", http="http://h", tcp="h:1", **script))
        assert [pairs for _, _, pairs in log.lines] == [{"check": "c", "runs": "http", "ignored": "tcp script"}]

    monkeypatch.setattr("pyconsul_agent.agent.services.check_runners.create_probe", lambda *arguments: None)
    run_with_registry(folder, scenario, log=log, scripts_remote=True)


def test_critical_services_are_reaped_except_by_alias_checks(folder):
    async def whole(world):
        state = LocalState(NodeInfo("n", "id", "10.0.0.1", "dc1", {}, {}), on_change=lambda: None)
        clock = _Clock()
        clock.boottime = world.loop.time
        registry = Registry(
            state,
            open_persistence(folder),
            CheckSettings(),
            CheckDependencies(clock, random.Random(1), *[None] * 8),
            Recorder(),
        )
        soon = {"deregister_critical_service_after": duration(1)}
        registry.add_service(NodeService(id="a", service="a"), [CheckType(ttl=10 * MINUTE, **soon)])
        registry.add_service(NodeService(id="b", service="b"), [CheckType(alias_service="gone", **soon)])
        running = asyncio.create_task(registry.run())
        await asyncio.sleep(59)
        assert set(state.live_services()) == {"a", "b"}, "a second is raised to a minute"
        await asyncio.sleep(60)
        assert set(state.live_services()) == {"b"}
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        await registry.stop()

    run_sim(1, whole)


def test_check_registered_during_shutdown_is_saved_but_not_run(folder):
    async def whole(world):
        state = LocalState(NodeInfo("n", "id", "10.0.0.1", "dc1", {}, {}), on_change=lambda: None)
        tools = CheckDependencies(_Clock(), random.Random(1), *[None] * 8)
        registry = Registry(state, open_persistence(folder), CheckSettings(), tools, Recorder())
        await registry.stop()
        await registry.run_durably(
            lambda: registry.add_service(NodeService(id="a", service="a"), [CheckType(ttl=MINUTE)])
        )
        assert [task.get_name() for task in asyncio.all_tasks() if task.get_name().startswith("check")] == []

    run_sim(1, whole)
    assert [saved.check.check_id for saved in open_persistence(folder).checks()] == ["service:a"]


# --- the node's id -------------------------------------------------------------------------------------------------


class HostFiles:
    def __init__(self, **texts):
        self.texts = {path: texts.get(path.rpartition("/")[2].replace("-", "_")) for path in HOST_ID_FILES}

    def read(self, path):
        if self.texts[path] is None:
            raise PermissionError(13, "Permission denied")
        return self.texts[path].encode()


def test_host_node_id_matches_consul():
    uuid = "4c4c4544-0039-4a10-8052-b7c04f4e4332"
    digits = hashlib.sha512(uuid.encode()).hexdigest()
    expected = f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:32]}"
    assert host_node_id(HostFiles(product_uuid=uuid.upper() + "\n")) == expected
    assert host_node_id(HostFiles(machine_id=uuid.replace("-", ""), boot_id="x")) == expected
    assert host_node_id(HostFiles(product_uuid="Not Settable", boot_id=uuid)) == expected
    assert host_node_id(HostFiles(product_uuid="")) == ""


def on_a_disk_that_fills(folder, scenario):
    """Run `scenario(registry, register)` with the service `web` registered; the check `bad` has no room then."""

    async def later(work):
        await asyncio.sleep(1)
        return work()

    async def whole(world):
        state = LocalState(NodeInfo("n", "id", "10.0.0.1", "dc1", {}, {}), on_change=lambda: None)
        tools = CheckDependencies(_Clock(), random.Random(1), *[None] * 8)
        registry = Registry(
            state, open_persistence(folder, worker=later, files=FullFor("bad")), CheckSettings(), tools, Recorder()
        )

        async def register(name, port, check):
            service, checks = NodeService(id=name, service=name, port=port), [CheckType(check_id=check, ttl=MINUTE)]
            await registry.run_durably(lambda: registry.add_service(service, checks, replace_checks=True))

        await register("web", 1, "good")
        await scenario(registry, register)
        await registry.stop()
        return {name: node_service.port for name, node_service in state.live_services().items()}, set(
            state.live_checks()
        )

    services, checks = run_sim(1, whole)
    assert {saved.service.id: saved.service.port for saved in open_persistence(folder).services()} == services
    assert {saved.check.check_id for saved in open_persistence(folder).checks()} == checks
    return services, checks


@pytest.mark.parametrize("names", [["new"], ["web"], ["web", "web"], ["new", "new"]])
def test_registration_on_full_disk_changes_nothing(folder, names):
    async def scenario(registry, register):
        attempts = (register(name, port, "bad") for port, name in enumerate(names, 2))
        assert {type(outcome) for outcome in await asyncio.gather(*attempts, return_exceptions=True)} == {OSError}
        with pytest.raises(OSError, match="No space"):
            await registry.run_durably(lambda: registry.add_check(CheckType(check_id="bad", name="bad", ttl=MINUTE)))
        registry.update_ttl("good", "passing", "still runs")

    assert on_a_disk_that_fills(folder, scenario) == ({"web": 1}, {"good"})


def test_failed_registration_does_not_undo_concurrent_deregistration(folder):
    async def scenario(registry, register):
        removal = registry.run_durably(lambda: registry.remove_service("web"))
        await asyncio.gather(register("web", 2, "bad"), _after(0.5, removal), return_exceptions=True)

    assert on_a_disk_that_fills(folder, scenario) == ({}, set())


async def _after(seconds, work):
    await asyncio.sleep(seconds)
    return await work
