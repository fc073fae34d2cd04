"""Plants the responses of a buggy server in a recorded history. The checkers must detect every one.

Each function changes the results of one or a few operations, as little as the real bug would.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.sim.history import Operation
from tests.support.checkers.holders import Terms

Plant = Callable[[list[Operation], random.Random], bool]


def _strong_reads(operations: Sequence[Operation]) -> list[Operation]:
    return [
        operation for operation in operations
        if operation.f == "get" and operation.mode == "consistent" and operation.outcome == "ok"
        and "lock" not in operation.key
    ]  # fmt: skip


def stale_read(operations: list[Operation], rng: random.Random) -> bool:
    """Make a consistent read return an old value after another consistent read has seen a newer one."""
    reads = sorted(_strong_reads(operations), key=lambda read: read.begin)
    for last in rng.sample(reads, len(reads)):
        before = [read for read in reads if read.key == last.key and read.end < last.begin and read.read is not None]
        for old in before:
            if any(old.end < newer.begin and newer.end < last.begin and newer.index > old.index for newer in before):
                last.read, last.index, last.header = old.read, old.index, max(last.header, old.header)
                return True
    return False


def lost_write(operations: list[Operation], rng: random.Random) -> bool:
    """Hide an acknowledged write, so that its readers see the previous value."""
    reads = sorted(_strong_reads(operations), key=lambda operation: operation.begin)
    for read in rng.sample(reads, len(reads)):
        if read.read is None:
            continue
        write = next(
            (candidate for candidate in operations if candidate.f in ("put", "cas") and candidate.value == read.read),
            None,
        )
        before = [
            earlier for earlier in reads
            if earlier.key == read.key and earlier.read is not None and write is not None and earlier.end < write.begin
        ]  # fmt: skip
        if write is None or write.outcome != "ok" or not before or write.end > read.begin:
            continue
        for reader in operations:
            if reader.f == "get" and reader.key == read.key and reader.read == read.read:
                reader.read, reader.index = before[-1].read, before[-1].index
        return True
    return False


def phantom_read(operations: list[Operation], rng: random.Random) -> bool:
    """Make a read return the value of a rejected write."""
    for write in rng.sample(operations, len(operations)):
        if write.f == "cas" and write.detail == "refused":
            for read in operations:
                if read.f == "get" and read.key == write.key and read.outcome == "ok" and read.begin > write.end:
                    read.read, read.index = write.value, max(read.header, 1)
                    return True
    return False


def double_cas(operations: list[Operation], rng: random.Random) -> bool:
    """Report a rejected check-and-set as successful, so that two writes succeed on the same index."""
    observed_indexes = {candidate.index for candidate in operations if candidate.outcome == "ok" and candidate.index}
    successful_guards = {
        (candidate.key, candidate.guard)
        for candidate in operations
        if candidate.f == "cas" and candidate.outcome == "ok"
    }
    successful_guards = {candidate for candidate in successful_guards if candidate[1] in observed_indexes}
    for candidate in rng.sample(operations, len(operations)):
        if (
            candidate.f == "cas"
            and candidate.detail == "refused"
            and (candidate.key, candidate.guard) in successful_guards
        ):
            candidate.outcome, candidate.detail = "ok", ""
            return True
    return False


def index_back(operations: list[Operation], rng: random.Random) -> bool:
    """Give a transaction a lower index than a write that finished before it began."""
    done = [
        operation
        for operation in operations
        if operation.f in ("put", "cas") and operation.outcome == "ok" and operation.index
    ]
    for operation in rng.sample(done, len(done)):
        before = [other for other in done if other.end < operation.begin]
        if before and not any(other.f == "get" and other.read == operation.value for other in operations):
            operation.index = min(other.index for other in before) - 1
            return True
    return False


def _acquired(operations: Sequence[Operation]) -> list[Operation]:
    return [operation for operation in operations if operation.f == "acquire" and operation.outcome == "ok"]


def double_lock(operations: list[Operation], rng: random.Random) -> bool:
    """Grant a lock while another client still holds it."""
    for holding in rng.sample(_acquired(operations), len(_acquired(operations))):
        until = min(
            (operation.begin for operation in operations if _gives_back(operation, holding)), default=holding.end
        )
        for operation in operations:
            if (
                _was_refused(operation, holding)
                and holding.end < operation.begin
                and operation.end < min(until, holding.begin + 10)
            ):
                operation.outcome, operation.detail = "ok", ""
                return True
    return False


def _was_refused(operation: Operation, holding: Operation) -> bool:
    return operation.f == "acquire" and operation.key == holding.key and operation.detail == "refused"


def _gives_back(operation: Operation, holding: Operation) -> bool:
    return (
        operation.f in ("release", "destroy") and operation.session == holding.session and operation.begin > holding.end
    )


def lock_delay(operations: list[Operation], rng: random.Random) -> bool:
    """Grant a lock during the lock delay that follows the destruction of its holder's session."""
    delays = {
        operation.session: Terms.of(operation.detail).delay_s
        for operation in operations
        if operation.f == "session" and operation.detail
    }
    session_ends = {
        operation.session: operation.begin
        for operation in operations
        if operation.f == "destroy" and operation.outcome == "ok"
    }
    for holding in rng.sample(_acquired(operations), len(_acquired(operations))):
        end, delay = session_ends.get(holding.session), delays.get(holding.session, 0)
        if (
            end is None
            or not delay
            or any(_gives_back(operation, holding) and operation.f == "release" for operation in operations)
        ):
            continue
        for operation in operations:
            if _was_refused(operation, holding) and end < operation.begin and operation.end < end + delay:
                operation.outcome, operation.detail = "ok", ""
                return True
    return False


def early_expiry(operations: list[Operation], rng: random.Random) -> bool:
    """Report a session as unknown right after it was renewed."""
    renewals = [operation for operation in operations if operation.f == "renew" and operation.outcome == "ok"]
    for operation in rng.sample(renewals, len(renewals)):
        creations = [
            other for other in operations
            if other.f == "session" and other.session == operation.session and other.end < operation.begin
            and operation.end < other.begin + Terms.of(other.detail).ttl_s
        ]  # fmt: skip
        if creations:
            operation.outcome, operation.detail = "fail", "unknown session"
            return True
    return False


def fencing(operations: list[Operation], rng: random.Random) -> bool:
    """Make a lock's LockIndex decrease between reads."""
    reads = [
        operation
        for operation in operations
        if operation.f == "get" and operation.outcome == "ok" and operation.lock_index
    ]
    for operation in rng.sample(reads, len(reads)):
        if "/del" not in operation.key and any(r.key == operation.key and r.end < operation.begin for r in reads):
            operation.lock_index -= 1
            if any(
                r.key == operation.key and r.end < operation.begin and r.lock_index > operation.lock_index
                for r in reads
            ):
                return True
            operation.lock_index += 1
    return False


def missed_watch(operations: list[Operation], rng: random.Random) -> bool:
    """Give a watcher a new index with the old state."""
    watches = [
        operation for operation in operations
        if operation.f == "get" and operation.detail.startswith("wait") and operation.outcome == "ok"
        and operation.read is not None
    ]  # fmt: skip
    for operation in rng.sample(watches, len(watches)):
        earlier_watches = [
            other for other in watches
            if other.worker == operation.worker and other.end <= operation.begin and other.index < operation.index
        ]  # fmt: skip
        write = next(
            (other for other in operations if other.f in ("put", "cas") and other.value == operation.read), None
        )
        same_reads = [other for other in operations if other is not operation and other.read == operation.read]
        if earlier_watches and same_reads and write is not None and write.outcome == "ok":
            operation.read, operation.index = earlier_watches[-1].read, earlier_watches[-1].index
            return True
    return False


def watch_back(operations: list[Operation], rng: random.Random) -> bool:
    """Make a watcher's index go backwards."""
    watches = [operation for operation in operations if operation.f == "get" and operation.detail.startswith("wait")]
    for operation in rng.sample(watches, len(watches)):
        chain = [other for other in watches if other.worker == operation.worker and other.end <= operation.begin]
        if operation.outcome == "ok" and operation.mode == "default" and chain and chain[-1].header > 1:
            operation.header = chain[-1].header - 1
            operation.index = min(operation.index, operation.header)
            return True
    return False


PLANTS: dict[str, Plant] = {
    "stale-read": stale_read,
    "lost-write": lost_write,
    "phantom-read": phantom_read,
    "double-cas": double_cas,
    "index-back": index_back,
    "double-lock": double_lock,
    "lock-delay": lock_delay,
    "early-expiry": early_expiry,
    "fencing": fencing,
    "missed-watch": missed_watch,
    "watch-back": watch_back,
}


def planted(name: str, operations: Sequence[Operation], rng: random.Random) -> list[Operation] | None:
    """Return a copy of the history with the fault planted, or None if there is no suitable place for it."""
    copies = [replace(operation) for operation in operations]
    return copies if PLANTS[name](copies, rng) else None
