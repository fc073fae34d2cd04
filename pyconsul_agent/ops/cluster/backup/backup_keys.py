"""Stores the cluster's backup encryption key in the replicated state, `backup.json` and `backup.key`.

The key has its own row. Each server also saves the row to a file, and the leader writes it back if a restored snapshot
has an older row or none.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable
from functools import partial

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.ticks import next_tick
from pyconsul_agent.env.base import Env
from pyconsul_agent.errors import DecodeError, NoLeader, RPCError, format_os_error
from pyconsul_agent.ops.cluster.enrollment.machine.identity_store import IdentityStore
from pyconsul_agent.ops.cluster.enrollment.server.machine_list import MachineList
from pyconsul_agent.ops.cluster.enrollment.server.rows import EnrollmentRows
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.raft.driver import RaftNode
from pyconsul_agent.server import metadata_tables
from pyconsul_agent.server.endpoints.rpc_service import RPCService, rpc_handler
from pyconsul_agent.server.metadata import CachedReader
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.backups import BACKUP_KEY, SET_BACKUP_KEY, BackupKey
from pyconsul_agent.structs.enrollment import OperatorRequest
from pyconsul_agent.wire import backup
from pyconsul_agent.wire.go import gojson
from pyconsul_agent.wire.go.gojson_reader import decode, parse

RECORD_FILE = "backup.json"
REPLACED_KEY_FILE = f"{backup.KEY_FILE}.old"


class BackupKeys:
    """Tracks the current backup key on one server. `failure` holds the error if the key files cannot be written."""

    def __init__(
        self, env: Env, store: Store, raft: RaftNode, log: Log, identity_store: IdentityStore, data_dir: str
    ) -> None:
        self.failure: str | None = None
        self._env = env
        self._raft = raft
        self._files = env.files
        self._data_dir = data_dir
        self._log = log.named("backup")
        self._identity_store = identity_store
        self._cluster = identity_store.trust.cluster
        self._rows = EnrollmentRows(store, raft, lambda: identity_store.trust)
        self._newest_key = self._read_record()
        self._stored_key = CachedReader(metadata_tables.BACKUP_KEY, store)
        self._derived_key: tuple[str, BackupKey] = "", BackupKey()

    def current(self) -> BackupKey | None:
        """Return the key for the next backup, or None while this server is too far behind to know it."""
        state_key = self._key_in_state()
        # While raft is not settled, the state may come from a restore that is later undone. Its key must not be
        # adopted.
        if state_key.version >= self._newest_key.version and self._raft.settled:
            self._newest_key = state_key
        if self._newest_key.version:
            return self._newest_key
        if self._stored_key.unreadable_entries():
            return None  # it may have replaced the derived key, which must then not open new backups
        identity_store = self._identity_store
        has_caught_up = self._raft.settled and self._rows.trust().generation >= identity_store.trust.generation
        if identity_store.identity.founding or has_caught_up:
            return self._derive_key(identity_store.trust.seeds[-1])
        return None

    async def establish(self) -> None:
        """Write the current key to the state if it is missing there. Must run on the leader. Raises RPCError."""
        key = self.current()
        if key is None:
            return
        if not key.version:
            try:
                old_keys = await self._env.blocking(partial(self._read_keys, backup.KEY_FILE))
            except OSError, DecodeError:  # `follow` reports the error and preserves a damaged file
                old_keys = []
            keys = backup.merged_keys(map(bytes.fromhex, key.private_keys), old_keys)
            key = replace(key, version=1, private_keys=tuple(private_key.hex() for private_key in keys))
        if key.version > self._key_in_state().version:
            await self._publish_key(key)

    async def replace_with(self, public_key: bytes) -> BackupKey:
        """Switch backups to a public key whose private key the servers do not have. Must run on the leader."""
        # A restored cluster skips generations, so its keys outrank those that a surviving server has stored.
        version = max(self._newest_key.version + 1, self._rows.trust().generation)
        key = BackupKey(cluster=self._cluster, version=version, public_key=public_key.hex())
        await self._publish_key(key)
        self._log.info("the backup key was replaced, and servers no longer hold the private key")
        return key

    async def follow(self) -> None:
        """Keep this server's files up to date, until cancelled."""
        stored_key = None
        while True:
            if (key := self.current()) is not None and key != stored_key:
                try:
                    await self._env.blocking(partial(self._store, key))
                except OSError as error:
                    if format_os_error(error) != self.failure:
                        self._log.error("cannot store the backup key, trying again", error=format_os_error(error))
                    self.failure = format_os_error(error)
                else:
                    stored_key = key
                    self.failure = None
            await next_tick()

    def _derive_key(self, seed: str) -> BackupKey:
        """Derive the backup key from the seed, for a cluster that has stored none. The next leader stores it."""
        if self._derived_key[0] != seed:
            key = hmac.digest(seed.encode(), b"backup", "sha256")
            public_key = backup.public_key_of(key).hex()
            self._derived_key = seed, BackupKey(cluster=self._cluster, public_key=public_key, private_keys=(key.hex(),))
        return self._derived_key[1]

    def _key_in_state(self) -> BackupKey:
        return self._own_cluster_key_or_empty(self._stored_key.get())

    def _own_cluster_key_or_empty(self, key: BackupKey | None) -> BackupKey:
        """Return the key, or version 0 if there is none or it belongs to another cluster."""
        return key if key is not None and key.cluster == self._cluster else BackupKey()

    async def _publish_key(self, key: BackupKey) -> None:
        await metadata_tables.BACKUP_KEY.put(self._raft, key)
        self._newest_key = key

    def _path(self, name: str) -> str:
        return f"{self._data_dir}/{name}"

    def _read_record(self) -> BackupKey:
        path = self._path(RECORD_FILE)
        try:
            record = None
            if self._files.exists(path):
                record = decode(BackupKey, parse(self._files.read(path)), lenient=True)
            return self._own_cluster_key_or_empty(record)
        except OSError, ValueError, DecodeError:  # the error is not logged, because it might contain a key
            self._log.warn("cannot read the stored backup key, using the one in the cluster's state", path=path)
            return BackupKey()

    def _store(self, key: BackupKey) -> None:
        """Write the record and the key file. No private key is ever deleted, since earlier backups may need it."""
        if key.version and key != self._read_record():
            self._files.write_atomic(self._path(RECORD_FILE), gojson.encode(key, pretty=True))
        if key.private_keys:
            self._add_keys(backup.KEY_FILE, [bytes.fromhex(private_key) for private_key in key.private_keys])
            return
        keys = self._keys_or_set_aside(backup.KEY_FILE)
        if keys and key.public_key not in (backup.public_key_of(private_key).hex() for private_key in keys):
            # If the file kept its usual name, an operator would assume that it decrypts new backups.
            self._add_keys(REPLACED_KEY_FILE, keys)
            self._files.remove(self._path(backup.KEY_FILE))

    def _add_keys(self, name: str, keys: list[bytes]) -> None:
        stored_keys = self._keys_or_set_aside(name)
        if (merged_keys := backup.merged_keys(keys, stored_keys)) != stored_keys:
            self._files.write_atomic(self._path(name), backup.encode_keys(merged_keys))

    def _keys_or_set_aside(self, name: str) -> list[bytes]:
        try:
            return self._read_keys(name)
        except DecodeError:  # keep the file: its intact lines may hold the only keys to earlier backups
            self._files.rename(self._path(name), self._path(f"{name}.damaged"))
            return []

    def _read_keys(self, name: str) -> list[bytes]:
        if not self._files.exists(self._path(name)):
            return []
        return backup.decode_keys(self._files.read(self._path(name), bytes_max=backup.KEY_FILE_BYTES_MAX))


class BackupKeyEndpoints(RPCService):
    """Serves `cluster rotate backup` on the leader."""

    def __init__(self, keys: BackupKeys, machines: MachineList, is_ready: Callable[[], bool]) -> None:
        self._keys = keys
        self._machines = machines
        self._is_ready = is_ready

    @rpc_handler(BACKUP_KEY)
    async def read(self, request: OperatorRequest) -> BackupKey:
        """Return the current key, with the private keys if the servers hold them."""
        if not self._is_ready() or (key := self._keys.current()) is None:
            raise NoLeader
        return key

    @rpc_handler(SET_BACKUP_KEY)
    async def set(self, request: OperatorRequest) -> BackupKey:
        """Encrypt all later backups to the public key in `subject`."""
        try:
            public_key = bytes.fromhex(request.subject)
        except ValueError:
            public_key = b""
        if not backup.is_public_key(public_key):
            raise RPCError("the backup key must be an X25519 public key in hex: use `cluster rotate backup`")
        async with self._machines.lock_for_change() as trust:
            key = await self._keys.replace_with(public_key)
            await self._machines.publish(trust)  # each server saves a backup after a new generation
        return key
