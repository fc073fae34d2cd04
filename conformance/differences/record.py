"""Record Consul's responses to the saved sequences.

    CONSUL_116=PATH python -m conformance.differences.record [NAME...]

By default, all sequences are recorded. Each runs on two Consul agents, and is rejected if they disagree. A mixed
sequence is written to a pyconsul leader, and the responses of a Consul follower are recorded.
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import closing

from conformance.differences import sequences
from conformance.differences.agents import CONSUL_VARIABLE
from conformance.differences.caller import Caller
from conformance.differences.compare import unequal
from conformance.differences.messages import SNAPSHOT, Reply, with_option
from conformance.differences.pair import Pair, Setup
from tests.support.addresses import claimed_net
from tests.support.processes import OURS


class _ClusterLine:
    """Sends writes to the pyconsul leader, and reads to the Consul follower once it has applied the writes."""

    def __init__(self, pair: Pair) -> None:
        self._pair, (self._leader, self._follower) = pair, (side.server for side in pair.sides)
        self.address, self.datagram = self._leader.address, self._follower.datagram
        self.converse, self.wait_for = self._follower.converse, self._follower.wait_for

    def http(self, method: str, path: str, data: bytes = b"", token: str = "") -> Reply:
        if method == "GET" and path != SNAPSHOT:
            return self._follower.http(method, with_option(path, "stale"), data, token)
        reply = self._leader.http(method, path, data, token)
        self._pair.settle()
        return reply


def record(pair: Pair, name: str) -> bool:
    """Record one sequence. Return False if Consul's responses vary."""
    sequence = sequences.load(name)
    for side in pair.sides:
        side.asked.forget_definitions()
    pair.reset()
    pair.settle()
    callers = [Caller(_ClusterLine(pair))] if sequence.mixed else [side.caller for side in pair.sides]
    answers = [sequence.answers(caller, time.sleep) for caller in callers]
    if answers[0] != answers[-1]:
        print(f"FAIL {name}: Consul's answers vary: {next(unequal(*answers))}")
        return False
    (sequences.RECORDINGS / f"{name}.json").write_text(sequences.one_per_line(answers[0]) + "\n")
    return True


def main(names: list[str]) -> int:
    """Record the named sequences and return the exit code."""
    saved_sequences = {name: sequences.load(name) for name in sequences.list_names() if name in names or not names}
    if set(names) - set(saved_sequences) or not os.environ.get(CONSUL_VARIABLE):
        print(__doc__, file=sys.stderr)
        return 2
    results = []
    sequences.RECORDINGS.mkdir(exist_ok=True)
    kinds = {name: (sequence.mixed, sequence.needs_acls) for name, sequence in saved_sequences.items()}
    for is_mixed, acl in sorted(set(kinds.values())):
        consul = (os.environ[CONSUL_VARIABLE],)
        setup = Setup(OURS, consul, "ours-leads", acl) if is_mixed else Setup(consul, consul, acl=acl)
        with claimed_net("127.0.77") as net, closing(Pair(setup, net)) as pair:
            results += [record(pair, name) for name, kind in kinds.items() if kind == (is_mixed, acl)]
    print(f"{results.count(True)} passed, {results.count(False)} failed")
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
