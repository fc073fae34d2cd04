"""Defines `Core`, which holds a server's state store, raft node, gossip pools and outgoing connections."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from pyconsul_agent.acl.own_tokens import OwnTokens
from pyconsul_agent.aio.defects import log_command_defect
from pyconsul_agent.aio.log import Log
from pyconsul_agent.env.base import Env
from pyconsul_agent.errors import RPCError
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.raft.config import RaftConfig
from pyconsul_agent.runtime.gossip.member import lan_pool, pool_options
from pyconsul_agent.runtime.gossip.pool import GossipPool
from pyconsul_agent.runtime.raft.driver import RaftNode
from pyconsul_agent.runtime.raft.snapshots import SnapshotPolicy
from pyconsul_agent.runtime.raft.storage import RaftStorage
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.runtime.rpc.pool import RPCPool, ServerAddress, call_timeout_for
from pyconsul_agent.serf.consul import ACLS_OFF, ACLS_ON, ServerTags, server_tags, wan_name, wan_rules
from pyconsul_agent.server.agreed_time import AgreedTime, server_clock_offsets
from pyconsul_agent.server.calls.write_gate import WriteGate
from pyconsul_agent.server.config import ServerConfig
from pyconsul_agent.server.evidence.collector import EvidenceCollector
from pyconsul_agent.server.history.lifecycle import JournalLifecycle
from pyconsul_agent.server.membership.datacenters import Datacenters
from pyconsul_agent.server.membership.directory import ServerDirectory
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.history import JournalHead, JournalHeadRequest
from pyconsul_agent.structs.methods import HISTORY_HEAD
from pyconsul_agent.telemetry.instruments import Instruments
from pyconsul_agent.telemetry.net_meters import GossipMeter
from pyconsul_agent.tls.contexts import AgentTLS
from pyconsul_agent.version import VERSION


class Core(Record):
    """The shared foundation from which a server's parts are built.

    Each part receives only the members that it needs.
    """

    config: ServerConfig
    tokens: OwnTokens
    """The secrets that this agent itself uses."""
    env: Env
    log: Log
    meters: Instruments
    tls: AgentTLS
    store: Store
    machine: StateMachine
    raft: RaftNode
    write_gate: WriteGate
    agreed_time: AgreedTime
    evidence: EvidenceCollector
    history: JournalLifecycle
    dialer: ServerDialer
    pool: RPCPool
    lan: GossipPool
    wan: GossipPool | None
    """The WAN gossip pool, or None if this server is not part of a federation."""
    directory: ServerDirectory
    datacenters: Datacenters


def make_core(
    config: ServerConfig,
    env: Env,
    storage: RaftStorage,
    log: Log,
    meters: Instruments,
    tls: AgentTLS,
    on_fatal: Callable[[BaseException], None],
    tokens: OwnTokens,
) -> Core:
    """Build the core without starting anything. `on_fatal` is called with the error if the server cannot continue."""
    store = Store()
    machine = StateMachine(
        store,
        env.clock.monotonic,
        warn=lambda text: log.warn(text),
        on_defect=partial(log_command_defect, log),
        measure_command=meters.fsm,
        on_restored=env.memory.make_room,
    )
    directory = ServerDirectory(config.datacenter, config.node_name)
    dialer = ServerDialer(env.net, local_host=config.bind, tls=tls, datacenter=config.datacenter)
    lan, wan = make_pools(config, env, log, meters.gossip)
    raft = RaftNode(
        config=_raft_config(config, env),
        local_server=config.raft_server,
        storage=storage,
        fsm=machine,
        dialer=dialer,
        clock=env.clock,
        blocking=env.blocking,
        before_restore=env.memory.make_room,
        on_applied_bytes=env.memory.record_writes,
        random=env.random,
        log=log.named("raft"),
        resolve=directory.dial_address,
        was_seen_at=directory.is_at_address,
        supports_pre_vote=directory.supports_pre_vote,
        is_consul=directory.is_consul,
        fatal=on_fatal,
        snapshot_policy=SnapshotPolicy(interval_s=config.snapshot_interval_s, threshold=config.snapshot_threshold),
        meter=meters.raft,
    )
    pool = RPCPool(
        dialer, env.clock, log.named("pool"), call_timeout_s=call_timeout_for(config.query_max_s), memory=env.memory
    )
    pool.on_server_stopped = directory.failed
    agreed_time = AgreedTime(env.clock, lambda: server_clock_offsets(lan), log)
    ask = partial(_ask_journal_head, directory, pool)
    return Core(
        config=config,
        tokens=tokens,
        env=env,
        log=log,
        meters=meters,
        tls=tls,
        store=store,
        machine=machine,
        raft=raft,
        write_gate=WriteGate(raft.has_proposals),
        agreed_time=agreed_time,
        evidence=EvidenceCollector(config, raft, directory, dialer, env.clock, log.named("evidence")),
        history=JournalLifecycle(config, env, machine, raft, ask, log.named("history"), agreed_time),
        dialer=dialer,
        pool=pool,
        lan=lan,
        wan=wan,
        directory=directory,
        datacenters=Datacenters(config.datacenter, config.primary_datacenter, directory, lan, wan),
    )


async def _ask_journal_head(
    directory: ServerDirectory, pool: RPCPool, server_id: str, request: JournalHeadRequest
) -> JournalHead:
    if (info := directory.by_id(server_id)) is None:
        raise RPCError("the server is not a member of the gossip pool")
    address = ServerAddress(info.name, info.address, info.port, info.datacenter)
    return await pool.call(address, HISTORY_HEAD, request)


def make_pools(config: ServerConfig, env: Env, log: Log, meter: GossipMeter) -> tuple[GossipPool, GossipPool | None]:
    """Create the LAN and WAN gossip pools. The WAN pool is None if its port is disabled."""
    tags = ServerTags(
        datacenter=config.datacenter,
        node_id=config.node_id,
        build=config.build,
        port=config.rpc_port,
        bootstrap=config.bootstrap,
        expect=config.expect,
        wan_join_port=config.wan_port,
        use_tls=config.has_ca,
        acls=ACLS_OFF if config.acl is None else ACLS_ON,
        release=VERSION,
        grpc_port=config.grpc_port,
        grpc_tls_port=config.grpc_tls_port,
    )
    lan = lan_pool(config, env, log, meter, server_tags(tags))
    if config.wan_port <= 0:
        return lan, None
    options = pool_options(
        config,
        env,
        log,
        "remote",
        name=wan_name(config.node_name, config.datacenter),
        tags=server_tags(tags, wan=True),
        bind_host=config.serf_wan_bind,
        bind_port=config.wan_port,
        advertise=(config.advertise_wan, config.wan_port),
        swim=config.wan,
        serf=config.wan_serf,
        veto=wan_rules,
    )
    return lan, GossipPool(env, log.named("serf.wan"), options, meter)


def _raft_config(config: ServerConfig, env: Env) -> RaftConfig:
    defaults = RaftConfig.scaled(config.raft_multiplier)
    return replace(
        defaults,
        trailing_logs=config.trailing_logs,
        pre_vote=config.pre_vote,
        memory_bytes_max=env.memory.log_bytes_max(defaults.memory_bytes_max),
        inflight_bytes_max=env.memory.log_bytes_max(defaults.inflight_bytes_max),
    )
