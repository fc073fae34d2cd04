"""A server's copy of the enrolled machines, outside the state, so that `snapshot restore` forgets none of them."""

from __future__ import annotations

from pyconsul_agent.env.base import Env
from pyconsul_agent.env.log import Log
from pyconsul_agent.errors import DecodeError, reason_of
from pyconsul_agent.server.enrollment.rows import Rows
from pyconsul_agent.structs.base import GoStruct, wire
from pyconsul_agent.structs.enrollment import Machine, Trust
from pyconsul_agent.telemetry.log_limits import ThrottledLog
from pyconsul_agent.wire.go import gojson
from pyconsul_agent.wire.go.gojson_reader import decode, parse

ROSTER_FILE = "enrollment.machines"
STORE_S_PER_MACHINE = 0.005
"""The pause between two writes of the file grows with its size."""


class StoredRoster(GoStruct):
    """The content of ROSTER_FILE: the machines that were enrolled at this generation of the trust."""

    generation: int = wire("Generation", default=0)
    machines: tuple[Machine, ...] = wire("Machines", default=())


class Roster:
    """Each removal makes a new generation. So a row that is missing without one was lost by a restore."""

    def __init__(self, rows: Rows, env: Env, data_dir: str, log: Log) -> None:
        self._rows = rows
        self._env = env
        self._log = log
        self._throttled = ThrottledLog(env.clock.monotonic)
        self._path = f"{data_dir}/{ROSTER_FILE}"
        self._current = self._stored = self._load()
        self._version = (-1, -1)
        self._store_due = 0.0

    def _load(self) -> StoredRoster:
        try:
            return decode(StoredRoster, parse(self._env.files.read(self._path)))
        except FileNotFoundError:
            return StoredRoster()
        except (OSError, ValueError, DecodeError) as error:
            self._log.warn("cannot read the copy of the machine list, making it again", error=str(error))
            return StoredRoster()

    def update(self) -> None:
        """Copy the rows from the state, unless it is older than the copy."""
        trust = self._rows.trust()
        if self._version == self._rows.version or trust.generation < self._current.generation:
            return
        kept = self._current.machines if trust.generation == self._current.generation else ()
        removed = set(trust.removed)
        by_name = {each.name.lower(): each for each in (*kept, *self._rows.machines())}
        machines = tuple(each for each in by_name.values() if each.fingerprint not in removed)
        self._current, self._version = StoredRoster(generation=trust.generation, machines=machines), self._rows.version

    def forgotten(self, newest: Trust) -> list[Machine]:
        """Return the machines that the state has lost. `newest` is the latest trust that this server knows."""
        if self._rows.trust().generation > self._current.generation:
            return []
        removed = set(newest.removed)
        stated = {each.fingerprint: each for each in self._rows.machines()}
        lost = []
        for machine in self._current.machines:
            row = stated.get(machine.fingerprint)
            if machine.fingerprint not in removed and (row is None or machine.signs_nonce > row.signs_nonce):
                lost.append(machine)
        return lost

    async def store(self) -> None:
        """Write the copy to disk if it has changed. A failure is logged, and the next call tries again."""
        current, now = self._current, self._env.clock.monotonic()
        if current is self._stored or now < self._store_due:
            return
        self._store_due = now + STORE_S_PER_MACHINE * len(current.machines)
        try:
            await self._env.blocking(lambda: self._env.files.write_atomic(self._path, gojson.encode(current)))
        except OSError as error:
            self._throttled.say(self._log.warn, f"cannot write {ROSTER_FILE}, trying again", error=reason_of(error))
        else:
            self._stored = current
