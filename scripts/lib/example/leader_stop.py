"""Checks that the cluster keeps working when its leader is stopped, and that the server can rejoin."""

from __future__ import annotations

from scripts.lib.example import console as p
from scripts.lib.example.backend import http
from scripts.lib.example.probe import CLIENT, SERVERS, Probe


def stop_the_leader(walk: Probe, signal: str) -> None:
    """Stop the leader with `docker stop` (TERM) or Ctrl-C (INT). Both must have the same result."""
    backend, report = walk.at, walk.report
    old = walk.leader()
    ip, step = backend.ip(old), f"4 {signal} to the leader {old}: "
    survivors = [name for name in SERVERS if name != old]
    marks = {name: len(backend.console(name)) for name in (*SERVERS, CLIENT)}
    stopped = backend.stop(old, signal)
    report.step(f"{step}ends in {stopped.seconds:.1f} s", lambda: walk.exited_cleanly(stopped))
    leave_patterns = p.leaving_leader_patterns(old, ip, backend.ports, [backend.ip(name) for name in survivors])
    walk.console(f"{step}its console, in order", old, *leave_patterns, skip=marks[old])

    def another() -> None:
        assert walk.leader() in survivors, f"leader is {walk.leader()}"

    if not walk.soon(f"{step}another server leads", another):
        return
    new = walk.leader()
    rest = next(name for name in survivors if name != new)
    lead = p.leader_patterns(new, backend.ip(new), backend.ports, [backend.ip(rest)])
    # Gossip may report the leave while the election is still under way.
    lead.append([*p.removed_patterns(old, ip, backend.ports), p.info(rf"consul: member '{old}' left, deregistering")])
    walk.console(f"{step}console of the new leader {new}, in order", new, *lead, skip=marks[new])
    for name in (rest, CLIENT):
        lines: list[p.Pattern] = [
            (*p.removed_patterns(old, ip, backend.ports), p.info(rf"consul: New leader elected: {new}"))
        ]
        walk.console(f"{step}console of {name}", name, lines, skip=marks[name])

    def gone() -> None:
        peers = walk.peers()
        assert peers == {walk.address(name) for name in survivors}, f"peers are {sorted(peers)}"
        assert walk.nodes() == sorted([*survivors, CLIENT]), f"catalog has {walk.nodes()}"
        status = walk.members(CLIENT).get(old, ("missing", ""))[0]
        assert status == "left", f"consul members shows {old} {status}"

    walk.soon(f"{step}two peers, not in the catalog, member left", gone)

    def no_name() -> None:
        answer = walk.dig(CLIENT, f"{old}.node.consul")
        assert answer.status == "NXDOMAIN" and not answer.answers, f"{answer}"
        addresses = sorted(walk.dig(CLIENT, "consul.service.consul").data())
        assert addresses == sorted(backend.ip(name) for name in survivors), f"consul.service.consul is {addresses}"

    walk.soon(f"{step}dig says NXDOMAIN, two addresses are left", no_name)
    walk.soon(f"{step}the key is still there", walk.kept)
    _come_back(walk, old)


def _come_back(walk: Probe, name: str) -> None:
    """Restart the server with its old flags, and check that it rejoins and becomes a voter once it is stable."""
    backend = walk.at
    marks = {other: len(backend.console(other)) for other in SERVERS if other != name}
    backend.restart(name)
    attempt: list[p.Pattern] = [
        p.info(rf"serf: Attempting re-join to previously known node: (server\d|client1): {p.IP}:{backend.ports.lan}")
    ]
    walk.console(f"4 {name} started again tries known nodes", name, attempt)

    def alive() -> None:
        status = walk.members(CLIENT).get(name, ("missing", ""))[0]
        assert status == "alive", f"member is {status}"

    walk.soon(f"4 {name} is alive again", alive)

    def voter() -> None:
        reply = http(backend.outside(CLIENT), backend.public.http, "/v1/operator/raft/configuration")
        voters = {server["Node"]: bool(server["Voter"]) for server in reply["Servers"]}
        assert voters.get(name) is True and len(voters) == 3, f"voters: {voters}"

    walk.soon(f"4 {name} is a voter once it is stable", voter)

    def promoted() -> None:  # check the log, as a new leader may promote the server between two polls
        lines = [line for other, mark in marks.items() for line in backend.console(other)[mark:]]
        problem = p.missing(lines, [rf"Promoting server.* name={name}\b"])
        assert not problem, problem

    walk.soon(f"4 {name} was a non-voter at first", promoted)
