"""The chaos test: applies seeded events to containers, times the recovery and checks the final state."""

from __future__ import annotations

import random
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from conformance.containers.engine import Containers, Node
from conformance.containers.load import Load, ask

LEADER_S, MEDIAN_S = 10.0, 3.0
PATIENCE_S = 60.0
"""How long to wait for a leader. It is long enough to distinguish a slow election from none."""
SETTLE_S = 90.0
"""How long the catalog may take to catch up at the end."""
SHOWN_MAX = 5
PLACES = range(11, 60)
"""The last octets of the addresses available to containers."""


class Chaos:
    """One chaos run. `log` is called with one line per event."""

    def __init__(self, containers: Containers, seed: int, log: Callable[[str], None]) -> None:
        self._containers, self._log = containers, log
        self._chance = random.Random(seed)
        clients = [node.name for node in containers.nodes.values() if not node.is_server]
        self._load = Load({name: containers.host(node) for name, node in containers.nodes.items()}, clients, seed)
        self._voters: dict[str, str] = {}
        """Maps voter IDs to names, from the most recently seen Raft configuration."""
        self._replaced_ids: set[str] = set()
        """IDs of servers that lost their volume. The container with the same name is a new server, not yet a voter."""
        self._returns: list[tuple[float, str]] = []
        """How long writes waited for a leader, and after which event."""
        self._events: dict[str, Callable[[], str]] = {
            "stop": self._stop_some,
            "kill": self._kill_some,
            "remove": self._remove_some,
            "replace": self._replace_one,
            "exchange": self._exchange,
            "pause": self._pause_one,
            "cut": self._cut_one,
            "all down": self._all_down,
        }

    def run(self, minutes: float) -> list[tuple[str, str]]:
        """Run the test and return (expectation, problem) pairs. The problem is "" if the expectation was met."""
        self._containers.create_network()
        for node in self._containers.nodes.values():
            self._containers.create(node)
        self._load.start()
        try:
            self._leader_returns("first start", time.monotonic())
            deadline = time.monotonic() + minutes * 60
            while time.monotonic() < deadline:
                self._event()
            self._heal_all("the end")
        finally:
            self._load.stop()
        return self._verdicts()

    # --- events -----------------------------------------------------------------------------------------------------

    def _event(self) -> None:
        """Inject one random event, and usually heal the cluster shortly afterwards."""
        if all(node.state != "up" for node in self._containers.nodes.values()):
            self._heal_all("nobody left")
        self._look_at_voters()
        leader = self._leader()
        kind = self._chance.choice(list(self._events))
        description = self._events[kind]()
        done = time.monotonic()
        self._log(f"{description}  (leader was {leader or 'nobody'})")
        if self._can_elect(leader):
            self._leader_returns(description, done, counts=not leader or leader in description)
        if self._chance.random() < 0.8:
            self._heal_all(description)
        time.sleep(self._chance.uniform(0, 3))

    def _pick_nodes(self, max_count: int, *, min_count: int = 1) -> list[Node]:
        """Pick some running nodes at random, in random order."""
        up = [node for node in self._containers.nodes.values() if node.state == "up"]
        return self._chance.sample(up, min(len(up), self._chance.randint(min_count, max_count)))

    def _apply_to_nodes(self, label: str, nodes: list[Node], action: Callable[[Node], None]) -> str:
        for node in nodes:
            action(node)
        return f"{label} {', '.join(node.name for node in nodes) or 'nobody'}"

    def _stop_some(self) -> str:
        return self._apply_to_nodes("stop", self._pick_nodes(3), self._containers.stop)

    def _kill_some(self) -> str:
        return self._apply_to_nodes("kill", self._pick_nodes(3), self._containers.kill)

    def _remove_some(self) -> str:
        """Remove some containers. They return as new containers, with new addresses and their old volumes."""
        nodes = self._pick_nodes(3)
        text = self._apply_to_nodes("remove, volume kept,", nodes, self._containers.remove_container)
        self._move(nodes)
        return text

    def _replace_one(self) -> str:
        """Replace a container and its volume, creating a new node with the old name.

        No data is lost as long as only one is replaced at a time.
        """
        if self._voters_up() < len(self._containers.servers):
            return self._pause_one()
        node = self._pick_nodes(1)[0]
        self._containers.remove_container(node, with_data=True)
        self._replaced_ids |= {id_ for id_, name in self._voters.items() if name == node.name}
        if not node.is_server:
            self._load.forget(node.name)
        self._containers.create(node)
        return f"replace {node.name}, without its volume"

    def _exchange(self) -> str:
        """Stop or kill two nodes, and swap their addresses before they return."""
        nodes = self._pick_nodes(2, min_count=2)
        text = self._apply_to_nodes(
            "exchange addresses of", nodes, self._chance.choice([self._containers.stop, self._containers.kill])
        )
        self._containers.readdress(nodes, [node.at for node in reversed(nodes)])
        return text

    def _pause_one(self) -> str:
        return self._apply_to_nodes("pause", self._pick_nodes(1), self._containers.pause)

    def _cut_one(self) -> str:
        return self._apply_to_nodes("cut off", self._pick_nodes(1), self._containers.cut)

    def _all_down(self) -> str:
        """Take all nodes down, as in a host reboot, where addresses are reassigned in startup order."""
        nodes = self._pick_nodes(len(self._containers.nodes))
        nodes += [node for node in self._containers.nodes.values() if node.state == "up" and node not in nodes]
        action = self._chance.choice([self._containers.stop, self._containers.kill])
        text = self._apply_to_nodes(
            f"all down ({'left' if action == self._containers.stop else 'killed'}):", nodes, action
        )
        if self._chance.random() < 0.7:
            self._move(nodes)
        return text

    def _move(self, nodes: list[Node]) -> None:
        """Assign free addresses to the nodes, which may include their current ones."""
        taken_slots = {node.at for node in self._containers.nodes.values() if node not in nodes}
        own_slots = [node.at for node in nodes]
        free_slots = [slot for slot in PLACES if slot not in taken_slots and slot not in own_slots]
        self._containers.readdress(nodes, self._chance.sample([*own_slots, *free_slots[: len(own_slots)]], len(nodes)))

    def _heal_all(self, after: str) -> None:
        """Bring all nodes back in random order, and check that a leader is elected soon."""
        nodes = [node for node in self._containers.nodes.values() if node.state != "up"]
        self._chance.shuffle(nodes)
        for node in nodes:
            self._containers.heal(node)
        if nodes:
            names = ", ".join(node.name for node in nodes)
            self._log(f"back: {names}")
            self._leader_returns(f"{after}; back: {names}", time.monotonic())

    # --- leaders ----------------------------------------------------------------------------------------------------

    def _ask_any(self, path: str, *, only: str = "") -> Any:
        """Return the first response from a running agent, or None. `only` restricts the request to one agent."""
        for node in self._containers.nodes.values():
            if node.state != "up" or only not in ("", node.name):
                continue
            try:
                status, answer = ask(self._containers.host(node), "GET", path, timeout_s=2)
            except OSError:
                continue
            if status == 200 and answer:
                return answer
        return None

    def _leader(self) -> str:
        """Return the leader's name, or "" if there is no leader."""
        address = str(self._ask_any("/v1/status/leader") or "").rpartition(":")[0]
        return next((node.name for node in self._containers.servers if self._containers.address(node) == address), "")

    def _look_at_voters(self, last_leader: str = "") -> None:
        """Refresh the voters from the leader, or else the previous leader, which may have just promoted a server."""
        configuration = self._ask_any("/v1/operator/raft/configuration")
        if not configuration and last_leader:
            configuration = self._ask_any("/v1/operator/raft/configuration?stale", only=last_leader)
        if configuration:
            self._voters = {server["ID"]: server["Node"] for server in configuration["Servers"] if server["Voter"]}

    def _can_elect(self, last_leader: str) -> bool:
        """Return whether a majority of the last known voters is available.

        A server that left is no longer a voter, provided that the others had time to remove it.
        """
        self._look_at_voters(last_leader)
        return 2 * self._voters_up() > len(self._voters)

    def _voters_up(self) -> int:
        up = {node.name for node in self._containers.servers if node.state == "up"}
        return sum(name in up and id_ not in self._replaced_ids for id_, name in self._voters.items())

    def _leader_returns(self, after: str, since: float, *, counts: bool = True) -> None:
        """Wait for the first write that was sent after `since` and acknowledged."""
        while self._load.last_ack[0] < since and time.monotonic() < since + PATIENCE_S:
            time.sleep(0.02)
        sent_at, acked_at = self._load.last_ack
        elapsed_s = acked_at - since if sent_at >= since else PATIENCE_S
        if counts or elapsed_s > LEADER_S:
            self._returns.append((elapsed_s, after))
        if elapsed_s > MEDIAN_S:
            self._log(f"    writes go on after {elapsed_s:.1f} s" if elapsed_s < PATIENCE_S else "    NO LEADER")

    # --- the end ----------------------------------------------------------------------------------------------------

    def _verdicts(self) -> list[tuple[str, str]]:
        times = [elapsed_s for elapsed_s, _ in self._returns]
        late_returns = [
            f"{elapsed_s:.1f} s after {event}" for elapsed_s, event in self._returns if elapsed_s > LEADER_S
        ]
        median = statistics.median(times)
        return [
            (f"{len(self._load.writes)} acknowledged writes are there", self._find_lost_writes()),
            ("one leader at a time takes writes", _format_sample(self._load.doubles)),
            (
                f"a leader is back within {LEADER_S:.0f} s, {len(times)} times; at most {max(times):.1f} s",
                _format_sample(late_returns),
            ),
            (f"median {median:.2f} s", "" if median <= MEDIAN_S else f"more than {MEDIAN_S:.0f} s"),
            ("the catalog is equal to the running containers", self._catalog()),
        ]

    def _find_lost_writes(self) -> str:
        deadline = time.monotonic() + PATIENCE_S
        while not (keys := self._ask_any("/v1/kv/chaos/?keys")) and time.monotonic() < deadline:
            time.sleep(0.5)
        return _format_sample(sorted(self._load.writes.keys() - set(keys or ())))

    def _catalog(self) -> str:
        """Wait for the catalog to catch up. Return the remaining difference, or "" if there is none."""
        deadline = time.monotonic() + SETTLE_S
        while (difference := self._difference()) and time.monotonic() < deadline:
            time.sleep(1)
        return difference

    def _difference(self) -> str:
        nodes = self._ask_any("/v1/catalog/nodes") or []
        catalog_nodes = {node["Node"]: node["Address"] for node in nodes}
        running = {name: self._containers.address(self._containers.nodes[name]) for name in self._containers.running()}
        if catalog_nodes != running:
            return f"nodes are {catalog_nodes}, containers {running}"
        instances = self._ask_any("/v1/catalog/service/web") or []
        for name, states in self._load.services.items():
            actual = {instance["ServiceID"] for instance in instances if instance["Node"] == name}
            required = {service for service, state in states.items() if state}
            allowed = {service for service, state in states.items() if state is not False}
            if not required <= actual <= allowed:
                return f"services of {name} are {sorted(actual)}, registered {sorted(required)}"
        return ""

    def keep_logs(self, folder: Path) -> None:
        """Save the containers' logs, for investigating a failure."""
        folder.mkdir(parents=True, exist_ok=True)
        for node in self._containers.nodes.values():
            (folder / f"{node.name}.log").write_text(self._containers.log(node))


def _format_sample(texts: list[str]) -> str:
    """Format the first few items and the total count."""
    suffix = f" and {len(texts) - SHOWN_MAX} more" if len(texts) > SHOWN_MAX else ""
    return "; ".join(texts[:SHOWN_MAX]) + suffix
