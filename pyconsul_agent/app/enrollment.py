"""An enrolled agent: what it holds is put to use in TLS, gossip and its tokens, and kept current."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.acl.own_tokens import OwnTokens
from pyconsul_agent.app.first_start import exchange_of
from pyconsul_agent.app.joins import Find
from pyconsul_agent.config.enrolled import stored_identity
from pyconsul_agent.config.options import IDENTITY_FILE, Options
from pyconsul_agent.env import issuing
from pyconsul_agent.env.base import Env
from pyconsul_agent.env.log import Log
from pyconsul_agent.env.pem import certificates
from pyconsul_agent.env.tasks import TaskOwner
from pyconsul_agent.env.tls import AgentTLS, Issued
from pyconsul_agent.errors import ConfigError
from pyconsul_agent.runtime.enrollment.holdings import Holdings, own_key
from pyconsul_agent.runtime.enrollment.peers import Peers
from pyconsul_agent.runtime.enrollment.renewal import Renewal, Seeds
from pyconsul_agent.runtime.gossip.pool import GossipPool
from pyconsul_agent.server.core import Core
from pyconsul_agent.server.enrollment.service import EnrollmentService
from pyconsul_agent.server.seams import Remote
from pyconsul_agent.structs.enrollment import Grant, Trust
from pyconsul_agent.swim.keyring import Keyring


class Enrollment:
    """`show` is handed each certificate, the first one at once. Raises ConfigError."""

    def __init__(
        self, options: Options, env: Env, log: Log, tokens: OwnTokens, tls: AgentTLS, show: Callable[[Issued], None]
    ) -> None:
        identity = stored_identity(env.files, options.data_dir)
        if identity is None:
            raise ConfigError(f"{options.data_dir}/{IDENTITY_FILE} is missing")
        trust = identity.grant.trust
        enrolled_as = (identity.name, trust.datacenter, trust.domain)
        if enrolled_as != (options.node_name, options.datacenter, options.domain.strip(".")):
            raise ConfigError("this machine is enrolled with -node={} -datacenter={} -domain={}".format(*enrolled_as))
        self._options = options
        self._env = env
        self._log = log.named("enrollment")
        self._tokens = tokens
        self._show = show
        self._lifetime_s = int(options.enrollment.certificate_ttl)
        self._peers = Peers(trust)
        tls.accepts, tls.accepts_user = self._peers.admit, self._peers.admit_user
        self._lan: GossipPool | None = None
        self._service: EnrollmentService | None = None
        key, path = own_key(env.files, options.data_dir, make=False), f"{options.data_dir}/{IDENTITY_FILE}"
        self._holdings = Holdings(identity, key, path, env.files, env.blocking, env.clock, self._use)
        self.is_founding = identity.founding
        if options.server:
            self._holdings.sign_own(trust, self._lifetime_s)
        else:
            self._use(identity.grant)

    @property
    def keyring(self) -> Keyring:
        """The gossip keys."""
        return _keyring(self._holdings.trust)

    def service(self, core: Core, remote: Remote, is_ready: Callable[[], bool]) -> EnrollmentService:
        """The part of a server."""
        self._service = EnrollmentService(core, remote, is_ready, self._holdings, self._lifetime_s)
        self._peers.is_client = self._service.is_client
        return self._service

    def start(self, tasks: TaskOwner, lan: GossipPool, find: Find, fatal: Callable[[BaseException], None]) -> None:
        """Once the pool runs."""
        options, env, holdings = self._options, self._env, self._holdings
        self._lan = lan
        seeds = Seeds((*options.retry_join, *options.start_join), options.ports.server, env.resolver, find)
        renewal = Renewal(holdings, exchange_of(options, env, holdings.key), seeds, lan, env, self._log, fatal)
        tasks.start(renewal.keep(), "enrollment's file")
        if self._service is None:
            tasks.start(renewal.follow(), "enrollment")
        else:
            tasks.start(self._service.follow(), "enrollment")
            tasks.start(self._service.catch_up(renewal.ask), "enrollment without a leader")

    def _use(self, grant: Grant) -> None:
        authorities = certificates("".join(each.certificate for each in grant.trust.authorities))
        key = issuing.key_pem(self._holdings.key)
        self._show(Issued(certificates(grant.certificate), key, authorities, False, lifetime_s=grant.lifetime_s))
        self._peers.use(grant.trust)
        self._tokens.provide({"agent": grant.agent_token, "dns": grant.dns_token})
        if self._lan is not None:
            self._lan.set_keyring(_keyring(grant.trust))


def _keyring(trust: Trust) -> Keyring:
    return Keyring(tuple(map(bytes.fromhex, trust.gossip_keys)))
