"""The backups of a server without enrollment, which it saves if its configuration has a `backup` block.

Each server has a key of its own, in `backup.key`, and also encrypts for the keys of earlier servers (`inherited_keys`).
Nothing is stored in the cluster, so the others may run Consul.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from functools import partial

from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.config.options import Options
from pyconsul_agent.env.base import Env
from pyconsul_agent.errors import DecodeError, RPCError, format_os_error
from pyconsul_agent.ops.cluster.backup.backups import RETRY_S, Backups
from pyconsul_agent.ops.cluster.backup.factory import make_backups
from pyconsul_agent.ops.cluster.backup.inherited_keys import (
    Inheritance,
    InheritedKeys,
    begin_inheritance,
    read_inheritance,
)
from pyconsul_agent.ops.cluster.backup.series import owner_name
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.core import Core
from pyconsul_agent.structs.observations import BackupStatus
from pyconsul_agent.wire import backup

LINEAGE_FILE = "raft/backup-series"
"""A random name for the state in `raft`. A server that loses that directory may be in a new, empty cluster."""
LINEAGE_BYTES = 16


class UnenrolledSeries:
    """A `BackupSeries` whose generation is the number of its keys, so that a new backup follows each inherited one."""

    def __init__(self, owner: str, keys: InheritedKeys) -> None:
        self.owner = owner
        self.keys = keys
        self.key_failure: str | None = None

    def public_keys(self) -> Sequence[bytes]:
        return self.keys.public_keys

    async def maintain_key(self) -> None:
        while True:
            try:
                await self.keys.run()
            except OSError as error:
                self.key_failure = format_os_error(error)
                await sleep(RETRY_S)
            else:
                self.key_failure = None
                await asyncio.Event().wait()

    def known_generation(self) -> int:
        return len(self.keys.public_keys)

    def applied_generation(self) -> int:
        return self.known_generation() if self.keys.has_asked else 0

    async def wait_until_outdated(self, generation: int, deadline: float) -> bool:
        return await self.keys.changed.until(lambda: self.known_generation() > generation, deadline)


class UnenrolledBackups:
    """Runs `Backups` as soon as the key can be read or created."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._backups: Backups | None = None
        self._series: UnenrolledSeries | None = None
        self._failure = ""

    def status(self) -> BackupStatus:
        """Return the state of the backups, for findings."""
        if self._backups is None or self._series is None:
            return BackupStatus(failure=self._failure)
        return replace(self._backups.status(), has_unshared_key=self._series.keys.is_alone)

    async def save_before_restore(self, core: Core) -> str:
        """Save the state that a restore is about to replace, and return the path. Raises OSError and ConsulError."""
        if self._backups is None:
            raise RPCError(self._failure or "this server has not read its backup key yet")
        return await self._backups.save_before_restore()

    async def run(self, core: Core) -> None:
        """Save scheduled backups, until cancelled."""
        log = core.log.named("backup")
        key_path = f"{self._options.data_dir}/{backup.KEY_FILE}"
        while self._backups is None:
            core.evidence.backup_keys = None
            try:
                owner, inheritance, is_new_key = await core.env.blocking(partial(self._open_series, core.env, key_path))
            except (OSError, DecodeError) as error:
                failure = format_os_error(error) if isinstance(error, OSError) else f"{key_path}: {error}"
                if failure != self._failure:
                    log.error("cannot load the backup key, trying again", error=failure)
                self._failure = failure
                await sleep(RETRY_S)
            else:
                if is_new_key:
                    log.warn("created the key that opens this server's backups: keep a copy elsewhere", path=key_path)
                self._series = UnenrolledSeries(owner, InheritedKeys(core, inheritance))
                self._backups = make_backups(self._options, core, self._series)
        await self._backups.run()

    def _open_series(self, env: Env, key_path: str) -> tuple[str, Inheritance, bool]:
        """Return the series' owner and keys, and whether its own is new. A damaged key is never replaced. Blocks."""
        files = env.files
        lineage_path = f"{self._options.data_dir}/{LINEAGE_FILE}"
        if not files.exists(lineage_path):
            files.make_dirs(lineage_path.rpartition("/")[0])
            files.write_atomic(lineage_path, env.token_bytes(LINEAGE_BYTES).hex().encode())
        if is_new_key := not files.exists(key_path):
            new_key = env.token_bytes(backup.KEY_BYTES)
            begin_inheritance(files, self._options.data_dir, backup.public_key_of(new_key))
            files.write_atomic(key_path, backup.encode_keys([new_key]))
        private_key = backup.decode_keys(files.read(key_path, bytes_max=backup.KEY_FILE_BYTES_MAX))[0]
        public_key = backup.public_key_of(private_key)
        name = re.sub(r"[^\w.-]", "-", self._options.node_name, flags=re.ASCII)
        owner = owner_name(name, f"{files.read(lineage_path).hex()} {public_key.hex()}")
        return owner, read_inheritance(files, self._options.data_dir, public_key), is_new_key
