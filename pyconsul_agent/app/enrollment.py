"""Connects enrollment to an agent: its credentials for TLS, gossip and ACLs, and a server's admission and backups."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from pyconsul_agent.acl.own_tokens import OwnTokens
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.app.first_start import configured_seeds, create_enrollment_client
from pyconsul_agent.app.joins import ResolveAddresses
from pyconsul_agent.config.enrolled import check_names_unchanged, stored_identity
from pyconsul_agent.config.options import IDENTITY_FILE, Options
from pyconsul_agent.env.base import Env
from pyconsul_agent.errors import ConfigError, Removed, RPCError, StartAgain
from pyconsul_agent.ops.cluster.enrollment.machine.final_stop import STOPPED_FILE, with_stop_recording
from pyconsul_agent.ops.cluster.enrollment.machine.identity_store import IdentityStore, load_machine_key
from pyconsul_agent.ops.cluster.enrollment.machine.peers import PeerAuthorizer
from pyconsul_agent.ops.cluster.enrollment.machine.renewal import Renewal
from pyconsul_agent.ops.cluster.enrollment.machine.server_prober import ServerProber
from pyconsul_agent.ops.cluster.recovery.earlier_cluster import yield_to_older_cluster
from pyconsul_agent.ops.cluster.recovery.leader_polls import LeaderPolls
from pyconsul_agent.ops.cluster.recovery.leader_record import LeaderRecord
from pyconsul_agent.ops.cluster.recovery.surviving_node import SurvivingNode
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.gossip.pool import GossipPool
from pyconsul_agent.structs.enrollment import SERVER, Grant, Trust
from pyconsul_agent.structs.observations import BackupStatus, TakeoverStatus
from pyconsul_agent.structs.recovery import RecoveryRequest, ServerReport
from pyconsul_agent.swim.keyring import Keyring
from pyconsul_agent.telemetry.log_limits import ThrottledLog
from pyconsul_agent.tls import issuing
from pyconsul_agent.tls.contexts import AgentTLS, IssuedCertificate
from pyconsul_agent.tls.pem import certificates
lazy from pyconsul_agent.app.factories import Node
lazy from pyconsul_agent.ops.cluster.backup.backups import Backups
lazy from pyconsul_agent.ops.cluster.backup.factory import make_backups
lazy from pyconsul_agent.ops.cluster.backup.series import EnrolledSeries
lazy from pyconsul_agent.ops.cluster.enrollment.server.service import EnrollmentService
lazy from pyconsul_agent.ops.cluster.recovery.restored_server import RestoreRejoin
lazy from pyconsul_agent.ops.cluster.recovery.service import RecoveryService
lazy from pyconsul_agent.server.core import Core
lazy from pyconsul_agent.server.protocols import RemoteCaller

CA_COPY_RETRY_S = 5.0
STORED_POLL_S = 0.5


class Enrollment:
    """Manages an agent's enrollment.

    `install_certificate` is called with the current certificate immediately, and then with each new one.
    Raises ConfigError.
    """

    def __init__(
        self,
        options: Options,
        env: Env,
        log: Log,
        tokens: OwnTokens,
        tls: AgentTLS,
        install_certificate: Callable[[IssuedCertificate], None],
    ) -> None:
        identity = stored_identity(env.files, options.data_dir)
        if identity is None:
            raise ConfigError(f"{options.data_dir}/{IDENTITY_FILE} is missing")
        check_names_unchanged(options, env.files)
        trust = identity.grant.trust
        self._options = options
        self._env = env
        self._log = log.named("enrollment")
        self._tokens = tokens
        self._install_certificate = install_certificate
        self._lifetime_s = int(options.enrollment.certificate_ttl)
        self._peers = PeerAuthorizer(trust)
        tls.accepts = self._peers.admit
        tls.accepts_user = self._peers.admit_user
        self._lan: GossipPool | None = None
        self._service: EnrollmentService | None = None
        self._backups: Backups | None = None
        self._restore_rejoin: RestoreRejoin | None = None
        self._recovery: RecoveryService | None = None
        self._fatal: Callable[[BaseException], None] | None = None
        self._renewal: Renewal | None = None
        self._survivor: SurvivingNode | None = None
        key = load_machine_key(env.files, options.data_dir, make=False)
        path = f"{options.data_dir}/{IDENTITY_FILE}"
        self._identity_store = IdentityStore(identity, key, path, env.files, env.blocking, env.clock, self._apply_grant)
        self.is_founding = identity.founding
        if options.server:
            self._identity_store.renew_own_certificate(trust, self._lifetime_s, options.enrollment.https_names)
        else:
            self._apply_grant(identity.grant)

    @property
    def keyring(self) -> Keyring:
        """The gossip keys."""
        return _build_keyring(self._identity_store.trust)

    @property
    def last_recovery(self) -> int:
        """The generation of the trust record at which the cluster was last restored or recovered, or 0."""
        return self._identity_store.trust.restored

    def service(self, core: Core, remote: RemoteCaller, is_ready: Callable[[], bool]) -> EnrollmentService:
        """Create the server's side of enrollment, which clients do not import."""
        series = EnrolledSeries(core, self._identity_store)
        self._backups = make_backups(self._options, core, series)
        self._service = EnrollmentService(
            core,
            remote,
            is_ready,
            self._identity_store,
            self._lifetime_s,
            self._require_restore_rejoin,
            self._backups,
            series.keys,
            https_names=self._options.enrollment.https_names,
            on_keys_changed=self._peers.close_rejected,
            recover=self._serve_recovery,
        )
        self._recovery = RecoveryService(
            core,
            self._identity_store,
            self._backups,
            self._service.confirmation,
            self._awaited_names,
            self._report_fatal_error,
        )
        self._peers.is_client = self._service.is_client
        self._peers.is_enrolled = self._service.is_enrolled
        return self._service

    def backup_status(self) -> BackupStatus:
        """Return the state of the backups, for findings."""
        return BackupStatus() if self._backups is None else self._backups.status()

    def takeover_status(self) -> TakeoverStatus:
        """Return the status of an incomplete takeover, for reporting as findings."""
        status = TakeoverStatus()
        if self._restore_rejoin is not None and self._service is not None:
            status = self._restore_rejoin.status(self._service.is_client_name)
            status = replace(status, machines_ahead=self._service.confirmation.machines_ahead())
        return replace(status, waits_for=self._survivor.awaited_server if self._survivor else "")

    def renewal_error(self) -> str | None:
        """Return why this client cannot renew its enrollment with any server, or None if it can."""
        return None if self._renewal is None else self._renewal.error or None

    def start(
        self,
        tasks: TaskOwner,
        node: Node,
        resolve_addresses: ResolveAddresses,
        on_fatal_error: Callable[[BaseException], None],
    ) -> None:
        """Start the background tasks. The node's gossip pool must already be running."""
        options = self._options
        env = self._env
        log = self._log
        identity_store = self._identity_store
        self._lan = lan = node.lan
        self._fatal = on_fatal_error = with_stop_recording(env.files, options.data_dir, log, on_fatal_error)
        seeds = configured_seeds(options, env, resolve_addresses)
        exchange = create_enrollment_client(options, env, identity_store.key)
        prober = ServerProber(exchange, seeds)
        record = LeaderRecord(env, options.data_dir, log)
        renewal = Renewal(identity_store, exchange, seeds, lan, env, log, identity_store.accept_grant, on_fatal_error)
        survivor = SurvivingNode(
            options,
            env,
            log,
            identity_store,
            exchange,
            prober,
            lan,
            record,
            lacks_log=self._lacks_raft_log,
            fatal=on_fatal_error,
        )
        self._renewal = renewal
        self._survivor = survivor
        tasks.keep_running(renewal.persist_changes, "enrollment's file")
        if options.enrollment.ca_copy:
            tasks.keep_running(
                partial(keep_ca_copy, options.enrollment.ca_copy, identity_store, env, log), "copy of the CA"
            )
        tasks.keep_running(LeaderPolls(node, options.datacenter, record).run, "record of leaders")
        tasks.keep_running(survivor.run, "search for a restored cluster")
        if self._service is None:
            tasks.keep_running(renewal.follow, "enrollment")
            tasks.keep_running(partial(self._complete_promotion, on_fatal_error), "interrupted promotion")
        else:
            self._restore_rejoin = RestoreRejoin(
                options, env, log, identity_store, prober, lan, record, fatal=on_fatal_error
            )
            tasks.keep_running(self._service.follow, "enrollment")
            tasks.keep_running(partial(self._service.catch_up, renewal.poll_all_servers), "enrollment without a leader")
            tasks.keep_running(
                partial(yield_to_older_cluster, identity_store, prober, on_fatal_error), "search for an earlier cluster"
            )
            tasks.keep_running(partial(self._restore_rejoin.call, self._service.hosts), "call after a restore")
            tasks.keep_running(self._restore_rejoin.watch_for_rivals, "search for earlier servers")
        if self._backups is not None:
            tasks.keep_running(self._backups.run, "backups")

    async def _complete_promotion(self, on_fatal_error: Callable[[BaseException], None]) -> None:
        """Restart this client as a server once a renewal has returned server credentials and they are saved to disk.

        The servers record a promotion before the machine does. If it misses their response and then starts without the
        token, they count it as a server, and it holds a server's secrets.
        """
        store = self._identity_store
        await store.changed.until(lambda: store.identity.grant.role == SERVER)
        while store.stored.grant.role != SERVER:
            await sleep(STORED_POLL_S)
        on_fatal_error(StartAgain("the servers recorded this client's promotion; restarting it as a server"))

    def stop_as_duplicate(self, cause: str, on_fatal_error: Callable[[BaseException], None]) -> None:
        """Stop this agent permanently, because a running agent has the same identity."""
        data_dir = self._options.data_dir
        advice = (
            f"If this machine is a copy, empty {data_dir} and enroll it under another name. If this is the original, "
            f"stop the other agent and delete {data_dir}/{STOPPED_FILE}"
        )
        with_stop_recording(self._env.files, data_dir, self._log, on_fatal_error)(Removed(f"{cause} {advice}"))

    async def _serve_recovery(self, request: RecoveryRequest) -> ServerReport:
        if self._recovery is None or self._fatal is None:
            raise RPCError("this server is starting")
        return await self._recovery.serve(request)

    def _report_fatal_error(self, error: BaseException) -> None:
        assert self._fatal is not None, "recovery requests are refused until the agent has started"
        self._fatal(error)

    def _lacks_raft_log(self) -> bool:
        return self._service is not None and self._service.lacks_log

    def _awaited_names(self) -> tuple[str, ...]:
        return () if self._restore_rejoin is None else self._restore_rejoin.awaited_names()

    def _require_restore_rejoin(self) -> RestoreRejoin:
        if self._restore_rejoin is None:
            raise RPCError("this server is starting")
        return self._restore_rejoin

    def _apply_grant(self, grant: Grant) -> None:
        authorities = certificates("".join(authority.certificate for authority in grant.trust.authorities))
        key = issuing.key_pem(self._identity_store.key)
        self._install_certificate(
            IssuedCertificate(certificates(grant.certificate), key, authorities, False, lifetime_s=grant.lifetime_s)
        )
        self._peers.set_trust(grant.trust)
        self._tokens.set_enrolled_secrets({"agent": grant.agent_token, "dns": grant.dns_token})
        if self._lan is not None:
            self._lan.set_keyring(_build_keyring(grant.trust))


def _build_keyring(trust: Trust) -> Keyring:
    return Keyring(tuple(map(bytes.fromhex, trust.gossip_keys)))


async def keep_ca_copy(path: str, identity_store: IdentityStore, env: Env, log: Log) -> None:
    """Keep the cluster's CA certificates in the file `enrollment.ca_copy`, for local programs that use HTTPS.

    The file is written at startup and whenever the CAs change, until cancelled. During a rotation it has both CAs.
    """
    throttled_log = ThrottledLog(env.clock.monotonic)
    written_pem = b""
    while True:
        # Take the version before reading the CAs, so that a rotation during the write causes another write.
        seen_version = identity_store.changed.version
        ca_pem = "".join(authority.certificate for authority in identity_store.trust.authorities).encode()
        try:
            if ca_pem != written_pem:
                await env.blocking(partial(env.files.write_atomic, path, ca_pem, mode=0o644))
        except OSError as error:
            throttled_log.emit(
                log.error, "cannot write enrollment.ca_copy, trying again", file=path, error=error.strerror
            )
            await sleep(CA_COPY_RETRY_S)
        else:
            written_pem = ca_pem
            await identity_store.changed.after(seen_version)
