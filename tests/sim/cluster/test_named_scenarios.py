"""The classic bugs of other systems as named scenarios of the whole stack; tests/scenarios/README.md lists all.

Storage and cores have theirs in tests/unit and tests/scenarios. What a test's name does not say its docstring does.
"""

import asyncio
import base64
import copy
import json
import re
from contextlib import suppress

import pytest

from pyconsul_agent.runtime.raft.memory_storage import RaftDisk
from pyconsul_agent.sim.http_client import NoAnswer
from tests.sim.cluster_support import another_leader, run_example

POISON = b"\x02\xc1not msgpack"
"""A KVS command whose body cannot be decoded."""
DAY_S = 86_400.0


class FailsOnce(RaftDisk):
    """A medium that drops one write with an error and then says that all is well, as a kernel does after EIO."""

    def touch(self):
        if self.fail_in is not None and self.fail_in <= 0:
            self.fail_in = None
            RaftDisk.touch(RaftDisk(fail_in=0))
        RaftDisk.touch(self)


def now(run):
    return run.world.loop.time()


async def session(run, node, **options):
    answer = await run.ask(node, "PUT", "/v1/session/create", json.dumps(options).encode())
    assert answer.status == 200, answer
    return json.loads(answer.body)["ID"]


async def acquire(run, node, key, holder, value=b"v"):
    """True, False, or the text of a refusal."""
    answer = await run.ask(node, "PUT", f"/v1/kv/{key}?acquire={holder}", value)
    return answer.body.strip() == b"true" if answer.status == 200 else answer.body.decode()


async def session_exists(run, node, holder):
    return bool(await run.json(node, f"/v1/session/info/{holder}?consistent"))


async def row(run, node, key):
    return (await run.json(node, f"/v1/kv/{key}"))[0]


# --- the disk -----------------------------------------------------------------------------------------------------


@pytest.mark.gate
def test_t_fsync_failure_is_fatal():
    """Who met one failed write stops, though the next would succeed; nothing acknowledged is lost."""

    async def scenario(run):
        await run.put("client1", "before", "1")
        old = await run.cluster.ready()
        disk = old.host.disk.store["raft"]
        disk.__class__ = FailsOnce
        disk.fail_in = 0
        answer = None
        with suppress(NoAnswer):
            answer = await run.ask(old.name, "PUT", "/v1/kv/at-failure", b"2")
        await run.cluster.until("it stops", lambda: not old.process.running, 5)
        assert disk.fail_in is None and old.exit_codes == [1]
        run.cluster.bug_log_lines.clear()  # that it stopped was said, as it must
        new = await another_leader(run, old)
        value = await run.get(new.name, "at-failure")
        assert value == "2" or answer is None or answer.status == 500
        assert await run.get(new.name, "before") == "1"
        old.start()
        await run.alive(within_s=60)
        await run.equal()

    run_example(scenario, seed=21)


@pytest.mark.gate
def test_t_startup_on_full_disk_fails_cleanly():
    """A start that cannot write ends with one clear line and harms nothing; with room again the next one succeeds."""

    async def scenario(run):
        lines = []
        run.cluster._verbose = lines.append
        node = run.follower()
        node.kill()
        for number in range(3):
            node.host.disk.full = True
            node.host.disk.store["raft"].fail_in = 0
            lines.clear()
            node.start()
            await run.cluster.until("it gives up", lambda: not node.process.running, 30)
            assert len(node.exit_codes) == number + 1 and node.exit_codes[-1] == 1
            error_lines = [line for line in lines if node.name in line and "Error starting agent" in line]
            assert len(error_lines) == 1, lines
            await run.put((await run.cluster.ready()).name, f"meanwhile/{number}", "x")
        node.host.disk.clear_faults()
        node.host.disk.store["raft"].repair()
        run.cluster._verbose = None
        node.start()
        await run.alive(within_s=60)
        assert await run.get(node.name, "meanwhile/2") == "x"
        await run.equal()
        run.cluster.bug_log_lines.clear()

    run_example(scenario, seed=22)


@pytest.mark.gate
def test_t_server_with_old_disk_catches_up():
    """A server that comes back with an older copy of its disk is filled again while the others live.

    It cannot lead before, because its log is shorter. That it had promised more than it knows, nobody can tell when a
    majority is restored so: only snapshots are backups (docs/guides/backup.md).
    """

    async def scenario(run):
        node = run.follower()
        await run.put("client1", "early", "1")
        await run.equal()
        node.kill()
        backup = copy.deepcopy(node.host.disk.store["raft"])
        node.start()
        await run.alive(within_s=60)
        for number in range(20):
            await run.put("client1", f"late/{number}", str(number))
        await run.equal()
        node.kill(power_loss=True)
        node.host.disk.store["raft"] = backup
        leaders = []
        run.cluster.probes.elected.append(lambda winner, term: leaders.append(winner.name))
        node.start()
        old = await run.cluster.ready(30)
        await run.alive(within_s=60)
        old.kill()  # the restored server is now one half of the quorum
        await run.cluster.ready(30)
        for number in range(20):
            assert await run.get("client1", f"late/{number}", "&consistent") == str(number)
        old.start()
        await run.alive(within_s=60)
        await run.equal()

    run_example(scenario, seed=23)


# --- the old leader -----------------------------------------------------------------------------------------------


@pytest.mark.gate
def test_t_resumed_leader_serves_no_stale_read():
    """A stopped leader that runs again answers what it was asked meanwhile from the new state, or not at all."""

    async def scenario(run):
        old = await run.cluster.ready()
        await run.put(old.name, "key", "before")
        old.process.pause()
        reads = [asyncio.ensure_future(run.ask(old.name, "GET", "/v1/kv/key?raw", timeout_s=40)) for _ in range(5)]
        new = await another_leader(run, old)
        await run.put(new.name, "key", "after")
        reads += [asyncio.ensure_future(run.ask(old.name, "GET", "/v1/kv/key?raw", timeout_s=40)) for _ in range(5)]
        await asyncio.sleep(0.5)
        old.process.resume()
        answers = await asyncio.gather(*reads, return_exceptions=True)
        replies = [answer for answer in answers if not isinstance(answer, NoAnswer)]
        assert replies and all(answer.status == 500 or answer.body == b"after" for answer in replies), answers
        await run.alive(within_s=90)
        assert await run.get(old.name, "key") == "after"
        await run.equal()

    run_example(scenario, seed=24)


@pytest.mark.gate
@pytest.mark.parametrize("multiplier", [1, 10], ids=["before gossip gives it up", "afterwards"])
def test_calls_to_unresponsive_leader_end_after_failover(multiplier):
    """Else their connections fill a caller's `http_max_conns_per_client` until a keepalive fails."""

    async def scenario(run):
        old, via = await run.cluster.ready(), run.follower().name
        await run.put(via, "key", "before")
        old.process.pause()
        writes = [asyncio.ensure_future(run.ask(via, "PUT", f"/v1/kv/{n}", b"x", timeout_s=40)) for n in range(50)]
        read = asyncio.ensure_future(run.ask(via, "GET", "/v1/kv/key?raw", timeout_s=40))
        await another_leader(run, old)
        assert (run.nodes[via].statuses()[old.name] == "alive") == (multiplier == 1)
        await asyncio.wait([read, *writes], timeout=1.6)
        assert {write.result().status for write in writes} == {500}  # nobody knows whether they were done
        assert read.result().body == b"before"
        old.process.resume()
        await run.alive(within_s=90)

    run_example(scenario, seed=24, performance={"raft_multiplier": multiplier})


@pytest.mark.heavy
def test_t_write_is_applied_at_most_once():
    """A write whose outcome nobody learned is in the log once or not at all, whoever passed it on."""

    async def scenario(run):
        applied_indexes = {}

        def applied(node, entry, result):
            for value in re.findall(rb"once\.\d+", entry.data or b""):
                applied_indexes.setdefault((node.name, node.process.start_count, value), []).append(entry.index)

        run.cluster.probes.applied.append(applied)
        attempts = []

        stop = asyncio.Event()

        async def write(name):
            while not stop.is_set():
                attempts.append(0)
                number = len(attempts)
                with suppress(NoAnswer):
                    body = b"once.%d" % number
                    attempts[number - 1] = (await run.ask(name, "PUT", f"/v1/kv/k{number % 3}", body, 3.0)).status
                await asyncio.sleep(0.05)

        writers = [asyncio.ensure_future(write(name)) for name in run.nodes]
        for _ in range(3):
            await asyncio.sleep(0.4)
            old = await run.cluster.ready(20)
            old.process.pause()
            await another_leader(run, old)
            old.kill()
            await asyncio.sleep(0.3)
            old.start()
            await run.alive(within_s=60)
        stop.set()
        await asyncio.gather(*writers)
        assert attempts.count(200) > 100 and attempts.count(0) > 3  # of some nobody learned what came of them
        assert all(len(indexes) == 1 for indexes in applied_indexes.values()), applied_indexes
        await run.equal()

    run_example(scenario, seed=25)


# --- the state machine --------------------------------------------------------------------------------------------


@pytest.mark.gate
def test_t_apply_is_deterministic():
    """Servers whose clocks and configurations differ reach the same state from the same commands."""

    async def scenario(run):
        for node, offset in zip(run.cluster.servers, (-DAY_S, 0.0, 3 * DAY_S), strict=True):
            node.host.wall_offset_s = offset
        for number in range(6):
            name = f"server{number % 3 + 1}"
            holder = await session(run, name, TTL="600s", Behavior="delete" if number % 2 else "release")
            assert await acquire(run, name, f"lock/{number}", holder) is True
            service = {"Name": f"web{number}", "Tags": ["b", "a"], "Meta": {"z": "1", "a": "2"}}
            await run.ask(name, "PUT", "/v1/agent/service/register", json.dumps(service).encode())
            query = {"Name": f"q{number}", "Service": {"Service": "web0", "Tags": ["a"]}}
            assert (await run.ask(name, "POST", "/v1/query", json.dumps(query).encode())).status == 200
            steps = [{"KV": {"Verb": "set", "Key": f"t/{step}", "Value": "eA=="}} for step in range(4)]
            assert (await run.ask(name, "PUT", "/v1/txn", json.dumps(steps).encode())).status == 200
            if number % 2:
                await run.ask(name, "PUT", f"/v1/session/destroy/{holder}")
        await run.ask("server1", "DELETE", "/v1/kv/t/?recurse")
        await asyncio.sleep(2)
        await run.equal()

    run_example(scenario, seed=26, node_meta={"rack": "r1"})


@pytest.mark.gate
def test_t_apply_error_is_not_fatal():
    """A committed command that cannot be applied is refused, everywhere and after every restart, and stops nobody."""

    async def scenario(run):
        leader = await run.cluster.ready()
        result = await leader.process.call(lambda: leader.raft.apply(POISON[0], POISON[1:]))
        assert isinstance(result, Exception)
        await run.put("client1", "key", "after")
        await run.equal()
        for node in run.cluster.servers:
            node.kill(power_loss=True)
        await asyncio.sleep(1)
        for node in run.cluster.servers:
            node.start()
        await run.cluster.ready(30)
        await run.alive(within_s=60)
        assert await run.get("client1", "key") == "after"
        await run.equal()

    run_example(scenario, seed=27)


@pytest.mark.gate
def test_t_unknown_entry_is_skipped_if_marked_ignorable():
    """What a newer peer marks as skippable is passed over by all; tests/unit shows that anything else stops."""

    async def scenario(run):
        leader = await run.cluster.ready()
        assert await leader.process.call(lambda: leader.raft.apply(0x80 | 0x7F, b"from the future")) is None
        await run.put("client1", "key", "after")
        await run.equal()
        assert all(node.exit_codes == [] for node in run.cluster.servers)

    run_example(scenario, seed=28)


# --- membership ---------------------------------------------------------------------------------------------------


@pytest.mark.heavy
def test_t_cluster_recovers_after_all_servers_leave():
    """All servers leave, one after the other, and are started again: they form the same cluster with all its data."""

    async def scenario(run):
        await run.put("client1", "key", "value")
        for node in run.cluster.servers:
            await node.leave()
            await asyncio.sleep(1)
        assert not any(node.process.running for node in run.cluster.servers)
        run.cluster.bug_log_lines.clear()
        for node in run.cluster.servers:
            node.start()
        await run.cluster.ready(60)
        await run.alive("server1", "server2", "server3", within_s=90)
        assert await run.get("server3", "key") == "value"
        await run.put("server2", "key", "more")
        await run.cluster.until("all vote", lambda: len(run.nodes["server1"].raft.configuration()[0].servers) == 3, 60)
        await run.equal()

    run_example(scenario, seed=29)


@pytest.mark.heavy
def test_t_duplicate_server_id_is_rejected():
    """A second machine with a copy of a server's data directory gets no entries and no place, and stops."""

    async def scenario(run):
        await run.put("client1", "key", "value")
        await run.equal()
        original = run.nodes["server3"]
        node_id = original.agent.node_id
        original.kill()
        raft = copy.deepcopy(original.host.disk.store["raft"])
        original.start()
        await run.alive(within_s=60)
        leader = await run.cluster.ready()
        term = leader.raft.term
        flags = {**original.flags, "node_name": "copy", "node_id": node_id}
        for key in ("bind_addr", "client_addr", "data_dir", "log_level", "ports"):
            flags.pop(key)
        clone = run.cluster.add("copy", "10.0.0.14", **flags)
        clone.host.disk.store["raft"] = raft
        clone.start()
        for number in range(5):
            await run.put("client1", "key", f"value {number}")
            assert original.raft.last_index == leader.raft.last_index  # entries go to the one that raft knows
            await asyncio.sleep(2)
        await run.cluster.until("it stops", lambda: not clone.process.running, 20)
        assert clone.exit_codes == [1]
        assert (await run.cluster.ready()) is leader and leader.raft.term == term
        assert sorted(await run.json("client1", "/v1/status/peers")) == [f"10.0.0.1{n}:8300" for n in (1, 2, 3)]
        services = await run.json("client1", "/v1/catalog/service/consul")
        assert sorted(row["Node"] for row in services) == ["server1", "server2", "server3"]
        del run.nodes["copy"]
        run.cluster.bug_log_lines.clear()
        await run.equal()

    run_example(scenario, seed=30)


@pytest.mark.gate
@pytest.mark.parametrize("moved", [2, 3])
def test_t_two_new_ips_and_t_all_new_ips(moved):
    """Servers that come back with other addresses lead within 10 s; their gossip has scenario files of these names."""

    async def scenario(run):
        await run.put("client1", "key", "value")
        moved_servers = run.cluster.servers[-moved:]
        for node in moved_servers:
            node.kill()
        await asyncio.sleep(1.5)  # a leader that is left alone has stepped down
        for number, node in enumerate(moved_servers):
            address = f"10.0.1.{10 + number}"
            run.world.network.move_host(node.host, address)
            node.ip = address
            node.flags.update(bind_addr=address, client_addr=address)
        run.nodes["server1"].flags["retry_join"] = ["10.0.1.10", "10.0.1.11"]
        for node in moved_servers[1:] if moved == 3 else moved_servers:
            node.flags["retry_join"] = [run.nodes["server1"].ip]
        for node in moved_servers:
            node.start()
        await run.cluster.ready(10)
        assert await run.get(moved_servers[0].name, "key") == "value"

    run_example(scenario, seed=31)


@pytest.mark.heavy
def test_t_anti_entropy_repairs_with_bounded_writes():
    """Two writers of one service: anti-entropy wins once a round, so the log grows by a bounded, visible number."""

    async def scenario(run):
        service = {"ID": "web", "Name": "web", "Port": 80}
        await run.ask("client1", "PUT", "/v1/agent/service/register", json.dumps(service).encode())
        await asyncio.sleep(2)
        register_indexes = []
        run.cluster.probes.applied.append(
            lambda node, entry, _: node.is_leader and entry.data[:1] == b"\x00" and register_indexes.append(entry.index)
        )
        foreign = {"Node": "client1", "Address": "10.0.0.21", "SkipNodeUpdate": True,
                   "Service": {"ID": "web", "Service": "web", "Port": 81}}  # fmt: skip
        for _ in range(2):
            assert (await run.ask("server1", "PUT", "/v1/catalog/register", json.dumps(foreign).encode())).status == 200
            await asyncio.sleep(130)
        assert 4 <= len(register_indexes) <= 8  # each one is seen, and repaired by at most a few
        ports = {row["ServicePort"] for row in await run.json("server1", "/v1/catalog/service/web")}
        assert ports == {80}  # whose service it is has the last word

    run_example(scenario, seed=32)


# --- watches ------------------------------------------------------------------------------------------------------


async def wait_for(run, node, key, index, wait_s, timeout_s=60.0):
    """(index, value, seconds) of a blocking query."""
    started_at = now(run)
    answer = await run.ask(node, "GET", f"/v1/kv/{key}?index={index}&wait={wait_s}s", b"", timeout_s)
    value = None if answer.status == 404 else json.loads(answer.body)[0]
    assert answer.status in (200, 404), answer
    return int(answer.headers["x-consul-index"]), value, now(run) - started_at


@pytest.mark.heavy
def test_t_watch_sees_last_write_across_failover():
    """A chain of blocking queries sees the last write soon, its indexes rise, also across a change of leaders."""

    async def scenario(run):
        await run.put("client1", "w", "0")
        chains, last = [], "write.29"

        async def watch(name):
            index, chain = 0, []
            while not chain or chain[-1][1] != last:
                try:
                    index, entry, _ = await wait_for(run, name, "w", index, 10)
                except NoAnswer, AssertionError:
                    await asyncio.sleep(0.2)
                    continue
                chain.append((entry["ModifyIndex"], base64.b64decode(entry["Value"]).decode()))
            chains.append(chain)

        watchers = [asyncio.ensure_future(watch(name)) for name in ("client1", "server1", "server2", "server3")]
        old = await run.cluster.ready()
        for number in range(30):
            if number == 15:
                old.process.pause()
                await another_leader(run, old)
                old.process.resume()
            for _ in range(20):
                answer = await run.ask("client1", "PUT", "/v1/kv/w", b"write.%d" % number)
                if answer.status == 200:
                    break
                await asyncio.sleep(0.2)
            assert answer.status == 200, answer
            await asyncio.sleep(0.05)
        written_at = now(run)
        await asyncio.wait_for(asyncio.gather(*watchers), 15)
        assert now(run) - written_at < 12
        for chain in chains:
            assert [index for index, _ in chain] == sorted(index for index, _ in chain)
            assert len({value for _, value in chain}) > 5
        await run.alive(within_s=60)

    run_example(scenario, seed=33)


@pytest.mark.gate
def test_t_watch_returns_lower_index_after_restore():
    """A restore takes indexes back: who waits with a later one is answered at once with the earlier."""

    async def scenario(run):
        await run.put("client1", "w", "old")
        archive = (await run.ask("client1", "GET", "/v1/snapshot", b"", 60.0)).body
        for number in range(10):
            await run.put("client1", "w", f"new{number}")
        index = int((await run.ask("client1", "GET", "/v1/kv/w")).headers["x-consul-index"])
        watches = [asyncio.ensure_future(wait_for(run, name, "w", index, 60, 80.0)) for name in ("client1", "server2")]
        await asyncio.sleep(1)
        assert (await run.ask("client1", "PUT", "/v1/snapshot", archive, 60.0)).status == 200
        restored_at = now(run)
        for back, value, _ in await asyncio.gather(*watches):
            assert back < index and value["ModifyIndex"] <= back
        assert now(run) - restored_at < 10
        await run.equal()

    run_example(scenario, seed=34)


@pytest.mark.heavy
def test_t_watch_ignores_unrelated_writes():
    """A watch sleeps through any number of writes elsewhere and still wakes at its own."""

    async def scenario(run):
        await run.put("client1", "quiet", "1")
        index = int((await run.ask("client1", "GET", "/v1/kv/quiet")).headers["x-consul-index"])
        watch = asyncio.ensure_future(wait_for(run, "client1", "quiet", index, 120, 150.0))
        for number in range(150):
            await run.put(f"server{number % 3 + 1}", f"noise/{number % 7}", str(number))
        assert not watch.done()
        await run.put("server1", "quiet", "2")
        woken = now(run)
        new_index, value, _ = await watch
        assert now(run) - woken < 0.5 and new_index == value["ModifyIndex"] > index + 100

    run_example(scenario, seed=35)


@pytest.mark.gate
def test_t_watch_on_future_index_times_out():
    """An index that has not come yet waits for its time and gets the true one, which is lower."""

    async def scenario(run):
        await run.put("client1", "w", "1")
        for name in run.nodes:
            index, value, elapsed_s = await wait_for(run, name, "w", 10**9, 2)
            assert 2.0 <= elapsed_s < 2.5 and index == value["ModifyIndex"] < 1000

    run_example(scenario, seed=36)


# --- sessions and locks -------------------------------------------------------------------------------------------


@pytest.mark.heavy
def test_t_session_ttl_survives_failover():
    """A change of leaders never shortens a session; it ends within twice its time on the new one."""

    async def scenario(run):
        holder = await session(run, "client1", TTL="10s", NodeChecks=[])
        await asyncio.sleep(8)
        renewed_at = now(run)
        assert (await run.ask("client1", "PUT", f"/v1/session/renew/{holder}")).status == 200
        await asyncio.sleep(1)
        old = await run.cluster.ready()
        old.kill()
        new = await another_leader(run, old)
        failover = now(run)
        while now(run) < renewed_at + 9.5:
            assert await session_exists(run, new.name, holder)
            await asyncio.sleep(0.5)
        while await session_exists(run, new.name, holder):
            assert now(run) < failover + 21
            await asyncio.sleep(0.5)
        old.start()
        await run.alive(within_s=60)

    run_example(scenario, seed=37)


@pytest.mark.gate
def test_t_lock_delay_survives_failover():
    """The delay after a lost lock is kept by a leader that was elected meanwhile."""

    async def scenario(run):
        first = await session(run, "client1", LockDelay="8s", NodeChecks=[])
        second = await session(run, "client1", LockDelay="8s", NodeChecks=[])
        assert await acquire(run, "client1", "lock", first) is True
        await run.ask("client1", "PUT", f"/v1/session/destroy/{first}")
        lost_at = now(run)
        old = await run.cluster.ready()
        old.kill()
        new = await another_leader(run, old)
        refusals = 0
        while await acquire(run, new.name, "lock", second) is not True:
            refusals += 1
            assert now(run) < lost_at + 10
            await asyncio.sleep(0.25)
        assert now(run) >= lost_at + 7.5 and refusals > 10
        old.start()
        await run.alive(within_s=60)

    run_example(scenario, seed=38)


@pytest.mark.heavy
def test_t_paused_lock_holder_is_fenced():
    """A holder that slept past its time cannot write with what it knows of the lock: LockIndex and session moved on."""

    async def scenario(run):
        first = await session(run, "client1", TTL="10s", LockDelay="0s", NodeChecks=[])
        assert await acquire(run, "client1", "lock", first, b"mine") is True
        old_row = await row(run, "client1", "lock")
        await asyncio.sleep(25)  # the holder's process stands still; nobody renews
        second = await session(run, "server2", LockDelay="0s", NodeChecks=[])
        assert await acquire(run, "server2", "lock", second, b"theirs") is True
        assert (await row(run, "client1", "lock"))["LockIndex"] == old_row["LockIndex"] + 1
        late_reply = await run.ask("client1", "PUT", f"/v1/kv/lock?cas={old_row['ModifyIndex']}", b"late")
        assert (late_reply.status, late_reply.body.strip()) == (200, b"false")
        assert "invalid session" in str(await acquire(run, "client1", "lock", first, b"late"))
        fence = [{"KV": {"Verb": "check-session", "Key": "lock", "Session": first}},
                 {"KV": {"Verb": "set", "Key": "guarded", "Value": "eA=="}}]  # fmt: skip
        assert (await run.ask("client1", "PUT", "/v1/txn", json.dumps(fence).encode())).status == 409
        assert await run.get("client1", "lock") == "theirs"

    run_example(scenario, seed=39)


@pytest.mark.heavy
def test_t_session_ttl_ignores_clock_jump():
    """The wall clock jumps a day either way on every machine: no session ends early or lives on, no lock delay too."""

    async def scenario(run):
        for sign in (1, -1):
            holder = await session(run, "client1", TTL="10s", LockDelay="3s", NodeChecks=[])
            assert await acquire(run, "client1", "lock", holder) is True
            created_at = now(run)
            for node in run.nodes.values():
                node.host.wall_offset_s += sign * DAY_S
            while now(run) < created_at + 9:
                assert await session_exists(run, "server1", holder)
                await asyncio.sleep(1)
            while await session_exists(run, "server1", holder):
                assert now(run) < created_at + 21
                await asyncio.sleep(0.25)
            ended_at = now(run)
            other = await session(run, "client1", LockDelay="0s", NodeChecks=[])
            while await acquire(run, "client1", "lock", other) is not True:
                await asyncio.sleep(0.25)
            assert 2.0 <= now(run) - ended_at < 4.5
            await run.ask("client1", "PUT", f"/v1/session/destroy/{other}")
        await run.alive()

    run_example(scenario, seed=40)
