"""Reads a backup, and derives the trust record and the initial Raft state for `-init -restore`."""

from __future__ import annotations

import io
import itertools
import posixpath
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from pyconsul_agent.env.base import Files
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.fsm import snapshot as stream
from pyconsul_agent.ops.cluster.backup.backup_directory import read_chunks
from pyconsul_agent.ops.cluster.enrollment.machine.certificates import ca_fingerprints
from pyconsul_agent.ops.cluster.recovery import rules, sealed_ca
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.raft.types import HardState
from pyconsul_agent.runtime.raft.storage import RaftStorage
from pyconsul_agent.server.history.index_gap import index_after_gap
from pyconsul_agent.server.metadata_tables import MACHINES, TRUST
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.connect_ca import SEALED_CA_STATE_ID
from pyconsul_agent.structs.enrollment import Trust
from pyconsul_agent.structs.raft import Configuration, Server, SnapshotMeta
from pyconsul_agent.structs.snapshot import SHARED_KEY_NAME
from pyconsul_agent.wire import backup
from pyconsul_agent.wire.snapshot import GZIP_MAGIC, ArchiveReader

FEED_BYTES = 16 * 1024


class Archive:
    """A backup or plain snapshot file. Reading it blocks, and raises OSError or DecodeError."""

    def __init__(self, files: Files, path: str, keys: Sequence[bytes]) -> None:
        self._files = files
        self._path = path
        self._keys = keys
        self.meta = SnapshotMeta()

    @property
    def saved_ms(self) -> int:
        """When the state was saved, in milliseconds since 1970, or 0 if that is unknown."""
        text = self.meta.id.rpartition("-")[2]
        return int(text) if text.isdecimal() and len(text) < 15 else 0

    def verify(self) -> None:
        """Read the whole file without keeping its state."""
        for _ in self.state():
            pass

    def _decrypted_archive(self) -> Iterator[bytes]:
        """Return the snapshot archive, decrypted if the file is a backup."""
        chunks = read_chunks(self._files, self._path)
        first_chunk = next(chunks, b"")
        chunks = itertools.chain([first_chunk], chunks)
        if first_chunk.startswith(backup.MAGIC):
            chunks = backup.decrypt_backup(chunks, self._keys)
        elif not first_chunk.startswith(GZIP_MAGIC):
            raise DecodeError(
                "the file is neither a backup nor a snapshot: specify a file from a server's backups directory"
            )
        return chunks

    def state(self) -> Iterator[bytes]:
        """Yield the saved state. `meta` is set once all of it has been read and verified."""
        chunks = self._decrypted_archive()
        state: list[bytes] = []
        reader = ArchiveReader(state.append)
        parts = (chunk[offset : offset + FEED_BYTES] for chunk in chunks for offset in range(0, len(chunk), FEED_BYTES))
        for part in itertools.chain(parts, [b""]):
            try:
                if part:
                    reader.feed(part)
                else:
                    self.meta = reader.finish()
            except DecodeError:
                raise DecodeError(backup.DAMAGED_MESSAGE) from None
            yield from state
            state.clear()


class SavedState(Archive):
    """A verified backup or plain snapshot of any cluster. Blocks, and raises OSError or DecodeError."""

    def __init__(self, files: Files, path: str, keys: Sequence[bytes]) -> None:
        super().__init__(files, path, keys)
        tables = stream.read(self.state())[0].tables
        trust_entry = TRUST.entry(tables)
        try:
            self.trust_if_enrolled = None if trust_entry is None else TRUST.codec.decode(trust_entry.value)
        except ValueError as error:
            raise DecodeError(f"the snapshot's trust record is unreadable: {error}") from None
        self.machines = {machine.name.lower(): machine for machine in MACHINES.values(tables)}
        self.nodes = {name: node for name in self.machines if (node := tables.nodes.get(fold(name))) is not None}
        """The catalog nodes of the machines. Like `machines`, it is keyed by lowercase name."""
        self.counts = {
            "Keys": len(tables.kvs),
            "Service instances": len(tables.services),
            "ACL tokens": len(tables.acl_tokens),
        }
        self._read_state_with_ca: Callable[[], Iterator[bytes]] | None = None
        is_sealed = any(row.id == SEALED_CA_STATE_ID for row in tables.ca_provider.scan())
        if is_sealed and files.exists(key_path := posixpath.join(posixpath.dirname(path), SHARED_KEY_NAME)):
            self._read_state_with_ca = self._decrypt_ca(key_path)
        self.lacks_connect_ca = is_sealed and self._read_state_with_ca is None

    def _decrypt_ca(self, key_path: str) -> Callable[[], Iterator[bytes]] | None:
        """Return a function that reads the state with its Connect CA decrypted, or None if it has a newer CA."""
        archived_ca = sealed_ca.ArchivedCA(io.BytesIO(b"".join(self._decrypted_archive())))
        if not archived_ca.is_sealed:
            return None
        try:
            key = sealed_ca.parse_key(self._files.read(key_path, bytes_max=sealed_ca.KEY_FILE_BYTES_MAX), key_path)
            archived_ca.decrypted_state(key)
        except ValueError as error:
            raise DecodeError(
                f"{error}: replace {key_path}, or move it away and pass -skip-encrypted-ca to get a new Connect CA"
            ) from None
        return partial(archived_ca.decrypted_state, key)


class SavedCluster(SavedState):
    """The saved state of an enrolled cluster. Blocks, and raises OSError or DecodeError."""

    def __init__(self, files: Files, path: str, keys: Sequence[bytes]) -> None:
        super().__init__(files, path, keys)
        if self.trust_if_enrolled is None:
            raise DecodeError(
                "the snapshot's cluster was not founded with -init: run `agent -init`, then `snapshot restore`"
            )
        self.trust = self.trust_if_enrolled

    @property
    def authorities(self) -> list[str]:
        """The fingerprints of the CAs that the cluster has had, the newest last."""
        return ca_fingerprints(self.trust.succession)

    def restored_trust(self, name: str, fingerprint: str, now: int, *, found_down: bool) -> Trust:
        """Return the trust record for the restored cluster. Its first server replaces any server of the same name."""
        old_trust = self.trust
        old_fingerprints = [machine.fingerprint for key, machine in self.machines.items() if key == name.lower()]
        servers = (*(server for server in old_trust.servers if server not in old_fingerprints), fingerprint)
        trust = replace(old_trust, servers=servers, removed=(*old_trust.removed, *old_fingerprints))
        return rules.restored_trust(trust, fingerprint, now, found_down=found_down)

    async def write_to_storage(self, storage: RaftStorage, server: Server, now_ms: int) -> None:
        """Write the state into an empty `storage`, with `server` as the only voter. May also raise StorageError.

        The log skips the indexes that the lost cluster is likely to have reached, because watchers may still hold one.
        """
        index = index_after_gap(self.meta.index, now_ms - (self.saved_ms or now_ms))
        meta = SnapshotMeta(
            index=index, term=self.meta.term, configuration=Configuration(servers=(server,)), configuration_index=1
        )
        read_state = self._read_state_with_ca or self.state
        try:
            await storage.load()
            await storage.commit(hard_state=HardState(term=meta.term))
            await storage.create_snapshot(meta, lambda: itertools.chain(read_state(), [stream.restore_record(index)]))
        finally:
            await storage.close()
