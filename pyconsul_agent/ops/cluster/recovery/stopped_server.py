"""Recovery from a lost quorum: examines the surviving servers' data, and requests that they continue alone.

It works on the data directories of stopped agents. The request is `raft/peers.json`, which
`server.membership.recovery` applies at the next start.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence

from pyconsul_agent.agent.services.persist import LOCK_FILE, lock_data_dir
from pyconsul_agent.aio.log import Log
from pyconsul_agent.config.options import IDENTITY_FILE, Ports
from pyconsul_agent.env.base import Env, Files
from pyconsul_agent.errors import ConfigError, DecodeError
from pyconsul_agent.ops.cluster.recovery import recoverable_data, rules
from pyconsul_agent.primitives.hostport import endpoint, split
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.runtime.raft.log_loading import HIGH_WATER_FILE
from pyconsul_agent.runtime.raft.storage import LOG_FILE, SqliteRaftStorage
from pyconsul_agent.structs.enrollment import Identity
from pyconsul_agent.structs.raft import Server, Suffrage
from pyconsul_agent.structs.recovery import DataCopy, ServerReport
from pyconsul_agent.wire import known_servers


class Survivor(Record):
    """The state in a server's data directory. `voters` maps Raft IDs to addresses in its last known configuration."""

    data_dir: str
    node_id: str
    last_term: int
    last_index: int
    voters: Mapping[str, str]
    addresses: Mapping[str, str]
    """The last Raft address of each server that this one knows, by ID. It includes servers that left."""
    recovering: bool
    """Whether the server has already applied a recovery request, and has had no leader since."""
    is_enrolled: bool
    log: DataCopy
    is_complete: bool
    """Whether the log is intact. Otherwise, the other fields describe its good prefix."""
    reached: int
    """The highest index that the log has had."""

    @property
    def address(self) -> str:
        """This server's last Raft address, or "" if the directory does not record it."""
        return self.addresses.get(self.node_id, "")

    @property
    def progress(self) -> tuple[int, int]:
        """The last term and index. A server with a higher value has every committed entry that the other has."""
        return self.last_term, self.last_index


async def inspect_data_dir(env: Env, data_dir: str, log: Log) -> Survivor:
    """Read a stopped server's data directory. Raises ConfigError, StorageError."""
    files = env.files
    directory = f"{data_dir}/raft"
    if not any(files.exists(f"{directory}/{name}") for name in (LOG_FILE, HIGH_WATER_FILE)) or not files.exists(
        f"{data_dir}/node-id"
    ):
        raise ConfigError(f"{data_dir} is not a server's data directory")
    unlock = lock_data_dir(files, data_dir)
    storage = SqliteRaftStorage(directory, blocking=env.blocking.worker("raft log"), wall_ns=env.clock.wall_ns, log=log)
    try:
        log_data = await recoverable_data.inspect_stopped_server(storage)
    finally:
        unlock()
    servers = log_data.best.configuration.servers or ()
    return Survivor(
        data_dir=data_dir,
        node_id=files.read(f"{data_dir}/node-id").decode("ascii", "replace").strip().lower(),
        last_term=log_data.best.term,
        last_index=log_data.best.index,
        voters={server.id: server.address for server in servers if server.suffrage == Suffrage.VOTER},
        addresses={**_addresses_from_gossip(files, data_dir, servers, log), **log_data.best.addresses},
        recovering=log_data.is_recovering,
        log=log_data.log,
        is_complete=log_data.is_complete,
        reached=log_data.best.reached,
        is_enrolled=files.exists(f"{data_dir}/{IDENTITY_FILE}"),
    )


def _addresses_from_gossip(files: Files, data_dir: str, servers: Sequence[Server], log: Log) -> dict[str, str]:
    """Return Raft addresses for the servers seen in gossip, because a snapshot forgets the servers that left.

    The file has only gossip ports, so this assumes the Raft port of the first of `servers`. Once a server is running,
    the others take its address from gossip.
    """
    path = f"{data_dir}/serf/servers.json"
    if not servers or not files.exists(path):
        return {}
    try:
        known = known_servers.decode(files.read(path, bytes_max=known_servers.FILE_BYTES_MAX))
    except (OSError, DecodeError) as error:
        log.warn("Cannot read the list of known servers", path=path, error=str(error))
        return {}
    _, raft_port = split(servers[0].address, Ports().server)
    addresses = {}
    for server in known.servers:
        host, _ = split(server.address, 0)
        addresses[server.id] = endpoint(host, int(raft_port))
    return addresses


async def report(env: Env, data_dir: str, identity: Identity, log: Log) -> ServerReport | None:
    """Describe an enrolled server's data directory, or return None if its agent is running.

    Raises as `inspect_data_dir`.
    """
    try:
        env.files.lock(f"{data_dir}/{LOCK_FILE}")()
    except BlockingIOError:
        return None
    survivor = await inspect_data_dir(env, data_dir, log)
    return ServerReport(
        name=identity.name,
        id=survivor.node_id,
        address=survivor.address,
        restored=identity.grant.trust.restored,
        is_stopped=True,
        is_complete=survivor.is_complete,
        reached=survivor.reached,
        log=survivor.log if survivor.address else DataCopy(),  # a recovery request needs an address
    )


def have_quorum(voters: Collection[str], survivors: Sequence[Survivor], other_servers: Collection[str]) -> bool:
    """Return whether the survivors can elect a leader without a recovery.

    `other_servers` are the IDs of survivors on other hosts. Their logs are assumed to be intact, unless one here is
    damaged.
    """
    is_damaged = any(not survivor.is_complete for survivor in survivors)
    lacks_log = dict.fromkeys(other_servers, is_damaged)
    lacks_log.update((survivor.node_id, not survivor.is_complete) for survivor in survivors)
    return rules.have_quorum(len(voters), (lacks_log[voter] for voter in voters if voter in lacks_log))


def request_recovery(env: Env, data_dir: str, servers: Mapping[str, str]) -> None:
    """Write a request for a server to form a cluster of only `servers` (Raft ID to address). Raises OSError."""
    rows = [{"id": name, "address": address, "non_voter": False} for name, address in sorted(servers.items())]
    env.files.write_atomic(f"{data_dir}/raft/peers.json", json.dumps(rows, indent=2).encode())
