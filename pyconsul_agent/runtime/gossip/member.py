"""LAN pool membership, shared by servers and client agents: its options, its parts and its `Delegate` methods."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from pyconsul_agent.acl.settings import ACLSettings
from pyconsul_agent.aio.log import Log
from pyconsul_agent.env.base import Env
from pyconsul_agent.lock_deadlines import HOLD_TIMEOUT_S
from pyconsul_agent.primitives.record import Record, field
from pyconsul_agent.runtime.gossip.keyring_file import KeyringFile
from pyconsul_agent.runtime.gossip.pool import GossipOptions, GossipPool
from pyconsul_agent.runtime.gossip.search import SearchOptions, ServerSearch
from pyconsul_agent.serf.config import SerfConfig
from pyconsul_agent.serf.consul import LanRules
from pyconsul_agent.structs.coordinate import VivaldiCoordinate
from pyconsul_agent.structs.member import Member
from pyconsul_agent.swim.config import LAN, SwimConfig
from pyconsul_agent.swim.keyring import Keyring
from pyconsul_agent.telemetry.net_meters import GossipMeter


class MemberConfig(Record, kw_only=True):
    """The cluster membership options shared by servers and clients. Addresses are IPs, and durations are seconds."""

    node_name: str
    node_id: str
    datacenter: str
    data_dir: str
    build: str
    bind: str
    serf_lan_bind: str
    advertise: str
    lan_port: int = 8301
    keyring: Keyring | None = None
    """The gossip keys, or None for unencrypted gossip."""
    keyring_dir: str = ""
    """The directory in which keys are saved across restarts. If empty, they are not saved."""
    verify_incoming: bool = True
    verify_outgoing: bool = True
    lan: SwimConfig = LAN
    lan_serf: SerfConfig = field(default_factory=SerfConfig)
    joins: tuple[str, ...] = ()
    """The configured join addresses, which are retried when servers are missing."""
    search_network: bool = False
    """Whether previously known servers are also searched for by name and by a query to the local network."""
    hold_timeout_s: float = HOLD_TIMEOUT_S
    acl: ACLSettings | None = None
    """The ACL settings, or None if ACLs are disabled."""


def pool_options(config: MemberConfig, env: Env, log: Log, file_stem: str, **pool_fields: Any) -> GossipOptions:
    """Return the options for one pool, whose keyring and snapshot files are named after `file_stem`."""
    keys = KeyringFile(env.files, config.keyring_dir and f"{config.keyring_dir}/{file_stem}.keyring", log)
    return GossipOptions(
        keyring=keys.load(config.keyring),
        on_keyring=keys.save,
        verify_incoming=config.verify_incoming,
        verify_outgoing=config.verify_outgoing,
        snapshot_path=f"{config.data_dir}/serf/{file_stem}.snapshot" if config.data_dir else None,
        **pool_fields,
    )


def lan_pool(config: MemberConfig, env: Env, log: Log, meter: GossipMeter, tags: Mapping[str, str]) -> GossipPool:
    """Create this datacenter's LAN pool, without starting it."""
    options = pool_options(
        config,
        env,
        log,
        "local",
        name=config.node_name,
        tags=tags,
        bind_host=config.serf_lan_bind,
        bind_port=config.lan_port,
        advertise=(config.advertise, config.lan_port),
        swim=config.lan,
        serf=config.lan_serf,
        veto=LanRules(config.node_name, config.node_id, config.datacenter),
    )
    return GossipPool(env, log.named("serf.lan"), options, meter)


class LanMember:
    """The part of `agent.delegate.Delegate` that needs only the LAN pool."""

    is_server: bool

    def __init__(
        self, config: MemberConfig, lan: GossipPool, env: Env, log: Log, is_settled: Callable[[], bool]
    ) -> None:
        """Wrap the pool. `is_settled` returns whether a server has a leader, or a client has a server."""
        self._lan = lan
        self.reports = lan.reports
        options = SearchOptions(
            own_id=config.node_id,
            datacenter=config.datacenter,
            address=(config.advertise, config.lan_port),
            is_server=self.is_server,
            data_dir=config.data_dir,
            joins=config.joins,
            on_network=config.search_network,
            rejoin_after_leave=config.lan_serf.rejoin_after_leave,
        )
        self._search = ServerSearch(lan, env, log.named("search"), options, is_settled)

    @property
    def lan(self) -> GossipPool:
        """The LAN gossip pool. It is exposed so that enrollment can set its keys and tags."""
        return self._lan

    def lan_members(self) -> Sequence[Member]:
        return self._lan.members()

    def local_member(self) -> Member:
        return self._lan.local_member()

    @property
    def gossip_encrypted(self) -> bool:
        return self._lan.is_encrypted

    def wrong_keys(self, min_duration_s: float) -> Mapping[str, str]:
        return self._lan.wrong_keys(min_duration_s)

    @property
    def is_seeking_servers(self) -> bool:
        return self._search.is_seeking_servers

    @property
    def name_taken_by(self) -> str | None:
        return self._lan.name_taken_by

    async def wait_for_duplicate_id(self) -> str:
        return await self._lan.wait_for_duplicate_id()

    def lan_coordinate(self) -> VivaldiCoordinate:
        return self._lan.coordinate()

    async def join_lan(self, addresses: Sequence[str]) -> int:
        return await self._lan.join(addresses)

    async def user_event(self, name: str, payload: bytes, *, coalesce: bool) -> None:
        self._lan.user_event(name, payload, coalesce=coalesce)
