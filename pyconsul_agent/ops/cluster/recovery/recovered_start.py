"""Prepares an enrolled server's first start after `operator recover`, isolating it from the servers declared lost.

As with `-restore`, the server gets a new CA before Raft starts. The lost servers therefore cannot overwrite its log if
they return, and it cannot overwrite their logs if they were only unreachable.
"""

from __future__ import annotations

import hashlib

from pyconsul_agent.agent.services.persist import lock_data_dir
from pyconsul_agent.aio.log import Log
from pyconsul_agent.config.enrolled import RESTORE_FILE, stored_identity
from pyconsul_agent.config.options import IDENTITY_FILE, Options
from pyconsul_agent.env.base import Env, Files
from pyconsul_agent.errors import ConfigError, format_os_error
from pyconsul_agent.ops.cluster.enrollment.machine import certificates, grants
from pyconsul_agent.ops.cluster.enrollment.machine.identity_store import write_identity
from pyconsul_agent.ops.cluster.enrollment.machine.server_prober import ServerProber
from pyconsul_agent.ops.cluster.recovery import recoverable_data, rules
from pyconsul_agent.ops.cluster.recovery.restore import AWAIT_MACHINES_S, AwaitedMachines
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.raft.recovery import parse_peers
from pyconsul_agent.runtime.raft.storage import RaftStorage
from pyconsul_agent.structs.enrollment import SERVER
from pyconsul_agent.tls import issuing
from pyconsul_agent.wire.go import gojson

PEERS_FILE = "raft/peers.json"


def is_requested(files: Files, data_dir: str) -> bool:
    """Whether `server.membership.recovery` will apply a `peers.json` at this start."""
    return files.exists(f"{data_dir}/{PEERS_FILE}") and files.exists(f"{data_dir}/raft/peers.info")


async def prepare(
    options: Options, env: Env, log: Log, key: issuing.Key, prober: ServerProber, storage: RaftStorage
) -> None:
    """Store the recovered cluster's trust record, or cancel an unnecessary recovery. Raises ConfigError.

    `peers.json` is removed later, so a crash in between repeats this step, which is harmless.
    """
    unlock = lock_data_dir(env.files, options.data_dir)
    try:
        own_data = await recoverable_data.inspect_stopped_server(storage)
        await _prepare(options, env, log, key, prober, lacks_log=not own_data.is_complete)
    except OSError as error:
        raise ConfigError(f"cannot recover: {format_os_error(error)}; fix this and restart the agent") from None
    finally:
        unlock()


async def _prepare(
    options: Options, env: Env, log: Log, key: issuing.Key, prober: ServerProber, *, lacks_log: bool
) -> None:
    files = env.files
    data_dir = options.data_dir
    path = f"{data_dir}/{PEERS_FILE}"
    try:
        survivors = parse_peers(files.read(path)).servers or ()
    except ConfigError as error:
        raise ConfigError(f"recovery failed to parse {error}") from None
    identity = stored_identity(files, data_dir)
    assert identity is not None, "the caller already checked that the file exists"
    trust = identity.grant.trust
    count = await prober.probe_servers(
        certificates.ca_fingerprints(trust.succession), identity.servers, with_seeds=True
    )
    greetings = {
        server: handshake.greeting
        for server, handshake in count.greetings.items()
        if handshake.greeting.begins == trust.begins
    }
    excluded_lack_log = [
        greetings[server].lacks_log for server in greetings.keys() - {survivor.address for survivor in survivors}
    ]
    # Running servers whose logs are damaged are no reason to cancel, unless they can elect a leader with this one.
    is_needless = 2 * len(excluded_lack_log) > len(trust.servers) and rules.have_quorum(
        len(trust.servers), [*excluded_lack_log, lacks_log]
    )
    if is_needless or any(greeting.has_leader for greeting in greetings.values()):
        files.rename(path, f"{path}.refused")
        files.sync_dir(f"{data_dir}/raft")
        log.error(
            "The recovery was cancelled because the cluster has a quorum. This server starts with its data unchanged",
            servers=" ".join(greetings),
        )
        return
    unreachable_servers = set(count.unreachable) - {survivor.address for survivor in survivors}
    found_down = not rules.have_quorum(len(trust.servers), excluded_lack_log + [False] * len(unreachable_servers))
    now = env.clock.wall_ns() // 10**9
    public_key = key.public_key()
    recovery_id = hashlib.sha256(" ".join(sorted(survivor.id for survivor in survivors)).encode()).hexdigest()
    trust = rules.restored_trust(
        trust, certificates.fingerprint(public_key), now, found_down=found_down, recovery=recovery_id
    )
    grant = grants.make_grant(trust, SERVER, public_key, now, int(options.enrollment.certificate_ttl))
    servers = tuple(dict.fromkeys((*(survivor.address for survivor in survivors), *identity.servers)))
    files.write_atomic(
        f"{data_dir}/{RESTORE_FILE}", gojson.encode(AwaitedMachines(until=now + AWAIT_MACHINES_S, is_unlisted=True))
    )
    write_identity(
        files, f"{data_dir}/{IDENTITY_FILE}", replace(identity, grant=grant, servers=servers, is_recovering=True)
    )
    if not found_down:
        log.warn(rules.UNCONFIRMED_WARNING)
