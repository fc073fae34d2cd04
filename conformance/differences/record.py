"""Record what Consul 1.16.4 answers to saved sequences.

    CONSUL_116=PATH python -m conformance.differences.record [NAME...]

Without names, all are recorded. Two Consuls get each sequence, and it is refused if they disagree.
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import closing

from conformance.differences import sequences
from conformance.differences.agents import LATER, Program
from conformance.differences.compare import unequal
from conformance.differences.pair import Pair, Setup
from testbed.addresses import claimed_net


def record(pair: Pair, name: str) -> bool:
    """Write the recording of one sequence; whether both Consuls agreed on it."""
    pair.reset()
    one, other = (sequences.load(name).answers(side.caller, time.sleep) for side in pair.sides)
    if one != other:
        print(f"FAIL {name}: Consul's answers vary: {next(unequal(one, other))}")
        return False
    (sequences.RECORDINGS / f"{name}.json").write_text(sequences.one_per_line(one) + "\n")
    return True


def main(names: list[str]) -> int:
    """The exit code."""
    if not (binary := os.environ.get("CONSUL_116")) or set(names) - set(sequences.names()):
        print(__doc__, file=sys.stderr)
        return 2
    consul, results = Program((binary,), LATER), []
    sequences.RECORDINGS.mkdir(exist_ok=True)
    for acl in (False, True):
        with claimed_net("127.0.77") as net, closing(Pair(Setup(consul, consul, acl=acl), net)) as pair:
            chosen = [name for name in names or sequences.names() if sequences.load(name).needs_acls == acl]
            results += [record(pair, name) for name in chosen]
    print(f"{results.count(True)} passed, {results.count(False)} failed")
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
