"""Gives the data directory of a stopped server back to Consul. Everything here blocks.

Consul starts from a snapshot without a log, so none has to be written. The new Raft directory is prepared next to ours,
and `finish` exchanges the two. The caller keeps both programs from starting in between.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable, Sequence
from itertools import count
from pathlib import Path

from fastcrc import crc64

from pyconsul_agent.env.durable import atomic_file, sync_directory
from pyconsul_agent.errors import StorageError
from pyconsul_agent.runtime.raft.consul_conversion import SNAPSHOTS, Conversion
from pyconsul_agent.runtime.raft.file_access import FileAccess
from pyconsul_agent.runtime.raft.log_copy import LogCopy
from pyconsul_agent.runtime.raft.snapshot_files import NANOSECONDS_PER_MILLISECOND
from pyconsul_agent.structs.raft import SnapshotMeta
from pyconsul_agent.wire.snapshot import Checksums, encode_meta

FIRST_TERM = 1
"""Without a log, Consul counts its terms from 1 again. It would prefer a snapshot of a higher term to all new ones."""


class Return:
    """The return of one data directory. All methods raise StorageError or OSError."""

    def __init__(self, data_dir: str) -> None:
        self._data_dir = Path(data_dir)
        self._raft = (self._data_dir / "raft").resolve()
        self._prepared = self._raft.with_name(f"{self._raft.name}.returning")

    def require_movable(self) -> None:
        """Raise StorageError if the Raft directory cannot be exchanged."""
        if self._raft.is_mount():
            raise StorageError(
                f"{self._raft} is a mount point, which cannot be replaced: mount {self._data_dir} instead"
            )

    def prepare_single(self, log: LogCopy, state: Iterable[bytes], wall_ns: int) -> None:
        """Prepare a single server, with the `state` at the end of its `log`."""
        name = f"{FIRST_TERM}-{log.index}-{wall_ns // NANOSECONDS_PER_MILLISECOND}"
        snapshot = self._prepared / SNAPSHOTS / name
        access = self._start_over()
        for directory in (snapshot.parent, snapshot):
            directory.mkdir(0o700)
            access.grant(str(directory))
        size = checksum = 0
        with atomic_file(str(snapshot / "state.bin"), mode=access.mode) as file:
            for chunk in state:
                size += file.write(chunk)
                checksum = crc64.xz(chunk, checksum)
        meta = SnapshotMeta(
            id=name,
            index=log.index,
            term=FIRST_TERM,
            configuration=log.configuration,
            configuration_index=log.configuration_index,
            size=size,
        )
        with atomic_file(str(snapshot / "meta.json"), mode=access.mode) as file:
            file.write(encode_meta(meta, Checksums(crc64=checksum.to_bytes(8, "big"))))
        for directory in (snapshot.parent, self._prepared):
            sync_directory(str(directory))

    def prepare_empty(self, servers: Sequence[str]) -> None:
        """Prepare a server that has left its cluster. Each of the `servers` is a name and a gossip address.

        At its start, Consul joins the members in its gossip snapshot. Its `retry_join` may name none of them.
        """
        self._start_over()
        (self._data_dir / "serf").mkdir(exist_ok=True)
        with atomic_file(str(self._data_dir / "serf/local.snapshot")) as file:
            file.write("".join(f"alive: {server}\n" for server in servers).encode())

    def finish(self) -> Path | None:
        """Put the prepared directory in place, and return where ours has gone, if it did now. It can be repeated."""
        if not self._prepared.exists():
            return None
        conversion = Conversion(str(self._data_dir))
        conversion.forget_last_seen()
        set_aside = None
        if self._raft.exists():
            if os.path.lexists(conversion.original):  # it is outdated, and would stop the next conversion
                shutil.move(conversion.original, self._raft)
            suffixes = (f".pyconsul-{number}" for number in count(1))
            paths = (self._raft.with_name(self._raft.name + suffix) for suffix in suffixes)
            set_aside = self._raft.rename(next(path for path in paths if not os.path.lexists(path)))
        self._prepared.rename(self._raft)
        for directory in {self._data_dir, self._raft.parent}:
            sync_directory(str(directory))
        return set_aside

    def _start_over(self) -> FileAccess:
        self.require_movable()
        if self._prepared.exists():
            shutil.rmtree(self._prepared)
        access = FileAccess.like(str(self._raft))
        self._prepared.mkdir(0o700)
        access.grant(str(self._prepared))
        sync_directory(str(self._prepared.parent))
        return access
