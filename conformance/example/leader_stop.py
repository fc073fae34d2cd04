"""Checks that the cluster keeps working when its leader is stopped, and that the server can rejoin."""

from __future__ import annotations

from conformance.example import console as p
from conformance.example.backend import http
from conformance.example.probe import CLIENT, SERVERS, Probe


def stop_the_leader(walk: Probe, signal: str) -> None:
    """Stop the leader with `docker stop` (TERM) or Ctrl-C (INT). Both must have the same result."""
    at, report = walk.at, walk.report
    old = walk.leader()
    ip, step = at.ip(old), f"4 {signal} to the leader {old}: "
    others = [name for name in SERVERS if name != old]
    marks = {name: len(at.console(name)) for name in (*SERVERS, CLIENT)}
    stopped = at.stop(old, signal)
    report.step(f"{step}ends in {stopped.seconds:.1f} s", lambda: walk.exited_cleanly(stopped))
    leaving = p.leaving_leader(old, ip, at.ports, [at.ip(name) for name in others])
    walk.console(f"{step}its console, in order", old, *leaving, skip=marks[old])

    def another() -> None:
        assert walk.leader() in others, f"leader is {walk.leader()}"

    if not walk.soon(f"{step}another server leads", another):
        return
    new = walk.leader()
    rest = next(name for name in others if name != new)
    lead = p.leading(new, at.ip(new), at.ports, [at.ip(rest)])
    # Gossip may report the leave while the election is still under way.
    lead.append([*p.removed(old, ip, at.ports), p.info(rf"consul: member '{old}' left, deregistering")])
    walk.console(f"{step}console of the new leader {new}, in order", new, *lead, skip=marks[new])
    for name in (rest, CLIENT):
        lines: list[p.Pattern] = [(*p.removed(old, ip, at.ports), p.info(rf"consul: New leader elected: {new}"))]
        walk.console(f"{step}console of {name}", name, lines, skip=marks[name])

    def gone() -> None:
        peers = walk.peers()
        assert peers == {walk.address(name) for name in others}, f"peers are {sorted(peers)}"
        assert walk.nodes() == sorted([*others, CLIENT]), f"catalog has {walk.nodes()}"
        status = walk.members(CLIENT).get(old, ("missing", ""))[0]
        assert status == "left", f"consul members shows {old} {status}"

    walk.soon(f"{step}two peers, not in the catalog, member left", gone)

    def no_name() -> None:
        answer = walk.dig(CLIENT, f"{old}.node.consul")
        assert answer.status == "NXDOMAIN" and not answer.answers, f"{answer}"
        found = sorted(walk.dig(CLIENT, "consul.service.consul").data())
        assert found == sorted(at.ip(name) for name in others), f"consul.service.consul is {found}"

    walk.soon(f"{step}dig says NXDOMAIN, two addresses are left", no_name)
    walk.soon(f"{step}the key is still there", walk.kept)
    _come_back(walk, old)


def _come_back(walk: Probe, name: str) -> None:
    """Restart the server with its old flags, and check that it rejoins and becomes a voter once it is stable."""
    at = walk.at
    marks = {other: len(at.console(other)) for other in SERVERS if other != name}
    at.restart(name)
    attempt: list[p.Pattern] = [
        p.info(rf"serf: Attempting re-join to previously known node: (server\d|client1): {p.IP}:{at.ports.lan}")
    ]
    walk.console(f"4 {name} started again tries known nodes", name, attempt)

    def alive() -> None:
        status = walk.members(CLIENT).get(name, ("missing", ""))[0]
        assert status == "alive", f"member is {status}"

    walk.soon(f"4 {name} is alive again", alive)

    def voter() -> None:
        reply = http(at.outside(CLIENT), at.public.http, "/v1/operator/raft/configuration")
        found = {server["Node"]: bool(server["Voter"]) for server in reply["Servers"]}
        assert found.get(name) is True and len(found) == 3, f"voters: {found}"

    walk.soon(f"4 {name} is a voter once it is stable", voter)

    def promoted() -> None:  # check the log, as a new leader may promote the server between two polls
        lines = [line for other, mark in marks.items() for line in at.console(other)[mark:]]
        why = p.missing(lines, [rf"Promoting server.* name={name}\b"])
        assert not why, why

    walk.soon(f"4 {name} was a non-voter at first", promoted)
