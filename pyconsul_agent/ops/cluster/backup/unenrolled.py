"""The backups of a server without enrollment, which it saves if its configuration has a `backup` block.

Each server has a key of its own, in `backup.key`. Nothing is stored in the cluster, so the others may run Consul.
"""

from __future__ import annotations

import asyncio
import re
from functools import partial

from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.config.options import Options
from pyconsul_agent.env.base import Env
from pyconsul_agent.errors import DecodeError, RPCError, format_os_error
from pyconsul_agent.ops.cluster.backup.backups import RETRY_S, Backups
from pyconsul_agent.ops.cluster.backup.factory import make_backups
from pyconsul_agent.ops.cluster.backup.series import owner_name
from pyconsul_agent.server.core import Core
from pyconsul_agent.structs.observations import BackupStatus
from pyconsul_agent.wire import backup

LINEAGE_FILE = "raft/backup-series"
"""A random name for the state in `raft`. A server that loses that directory may be in a new, empty cluster."""
LINEAGE_BYTES = 16


class UnenrolledSeries:
    """A `BackupSeries` whose key never changes."""

    key_failure = None

    def __init__(self, env: Env, owner: str, public_key: bytes) -> None:
        self.owner = owner
        self._now = env.clock.monotonic
        self._public_key = public_key

    def public_key(self) -> bytes:
        return self._public_key

    async def maintain_key(self) -> None:
        await asyncio.Event().wait()

    def known_generation(self) -> int:
        return 1

    def applied_generation(self) -> int:
        return 1

    async def wait_until_outdated(self, generation: int, deadline: float) -> bool:
        await sleep(max(deadline - self._now(), 0))
        return False


class UnenrolledBackups:
    """Runs `Backups` as soon as the key can be read or created."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._backups: Backups | None = None
        self._failure = ""

    def status(self) -> BackupStatus:
        """Return the state of the backups, for findings."""
        return BackupStatus(failure=self._failure) if self._backups is None else self._backups.status()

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
            try:
                series, is_new_key = await core.env.blocking(partial(self._open_series, core.env, key_path))
            except (OSError, DecodeError) as error:
                failure = format_os_error(error) if isinstance(error, OSError) else f"{key_path}: {error}"
                if failure != self._failure:
                    log.error("cannot load the backup key, trying again", error=failure)
                self._failure = failure
                await sleep(RETRY_S)
            else:
                if is_new_key:
                    log.warn("created the key that opens this server's backups: keep a copy elsewhere", path=key_path)
                self._backups = make_backups(self._options, core, series)
        await self._backups.run()

    def _open_series(self, env: Env, key_path: str) -> tuple[UnenrolledSeries, bool]:
        """Return the series, and whether its key is new. A damaged key is never replaced. Blocks."""
        files = env.files
        lineage_path = f"{self._options.data_dir}/{LINEAGE_FILE}"
        if not files.exists(lineage_path):
            files.make_dirs(lineage_path.rpartition("/")[0])
            files.write_atomic(lineage_path, env.token_bytes(LINEAGE_BYTES).hex().encode())
        if is_new_key := not files.exists(key_path):
            files.write_atomic(key_path, backup.encode_keys([env.token_bytes(backup.KEY_BYTES)]))
        private_key = backup.decode_keys(files.read(key_path, bytes_max=backup.KEY_FILE_BYTES_MAX))[0]
        public_key = backup.public_key_of(private_key)
        name = re.sub(r"[^\w.-]", "-", self._options.node_name, flags=re.ASCII)
        owner = owner_name(name, f"{files.read(lineage_path).hex()} {public_key.hex()}")
        return UnenrolledSeries(env, owner, public_key), is_new_key
