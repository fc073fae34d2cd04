"""`python -m tests.support.watching FIRST [LAST]`: seeds of I13 on all processors. One alone prints the agents' logs.

A path whose answer never changed was not tested, and fails a run of many seeds.
"""

from __future__ import annotations

import multiprocessing
import sys
from collections import Counter

from tests.support.watching import paths
from tests.support.watching.run import outcome, watch_seed

MANY_SEEDS = 50


def main(first: int, last: int) -> int:
    if first == last:
        print(watch_seed(first, say=sys.stdout.write))
        return 0
    seeds, failed, changes = range(first, last + 1), 0, Counter[str]()
    with multiprocessing.get_context("spawn").Pool(maxtasksperchild=50) as pool:
        for failure, counted in pool.imap_unordered(outcome, seeds):
            changes += counted
            if failure:
                failed += 1
                print(failure, flush=True)
    unchanged = [path for path in paths.EVERY if not changes[path] and path not in paths.ALWAYS_EMPTY]
    print(f"watchers saw {changes.total()} changes; paths without one: {', '.join(unchanged) or 'none'}")
    print(f"{len(seeds) - failed} passed, {failed + (len(seeds) >= MANY_SEEDS and bool(unchanged))} failed")
    return int(bool(failed or (len(seeds) >= MANY_SEEDS and unchanged)))


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), int(sys.argv[-1])))
