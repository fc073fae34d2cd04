"""The servers' side of `cluster recover`. `GrantService` has verified that the caller has a server's key."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from pyconsul_agent.errors import DecodeError, RPCError, StartAgain, format_os_error
from pyconsul_agent.ops.cluster.backup.backups import Backups
from pyconsul_agent.ops.cluster.enrollment.machine.identity_store import IdentityStore
from pyconsul_agent.ops.cluster.recovery import recoverable_data, recovered_start, rules
from pyconsul_agent.ops.cluster.recovery.confirmation import TakeoverConfirmation
from pyconsul_agent.ops.cluster.recovery.saved_cluster import Archive
from pyconsul_agent.ops.cluster.recovery.stopped_server import request_recovery
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.raft.quorum import voters
from pyconsul_agent.server.core import Core
from pyconsul_agent.structs.enrollment import OperatorRequest
from pyconsul_agent.structs.recovery import BEGIN, CONFIRM, REPORT, DataCopy, RecoveryRequest, ServerReport
from pyconsul_agent.wire.backup import KEY_FILE, KEY_FILE_BYTES_MAX, decode_keys

BACKUPS_TRIED_MAX = 3


class RecoveryService:
    """Reports this server's data, and recovers the cluster from it. `on_fatal` restarts the agent."""

    def __init__(
        self,
        core: Core,
        identity_store: IdentityStore,
        backups: Backups,
        confirmation: TakeoverConfirmation,
        awaited_names: Callable[[], tuple[str, ...]],
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        self._env = core.env
        self._raft = core.raft
        self._config = core.config
        self._log = core.log.named("recovery")
        self._identity_store = identity_store
        self._backups = backups
        self._backup_worker = core.env.blocking.worker("backup reads", may_abandon=True)  # their share may hang
        self._confirmation = confirmation
        self._awaited_names = awaited_names
        self._on_fatal = on_fatal
        self._examine_lock = asyncio.Lock()

    async def serve(self, request: RecoveryRequest) -> ServerReport:
        """Carry out one step, and report the resulting state. Raises ConsulError."""
        if request.step not in (REPORT, BEGIN, CONFIRM):
            raise RPCError("this server does not know that step of a recovery: upgrade it")
        if request.step == CONFIRM:
            await self._confirmation.take_over(OperatorRequest())
        async with self._examine_lock:
            try:
                report = await self._build_report()
                if request.step == BEGIN:
                    await self._start_recovery(report, request.source)
            except OSError as error:
                raise RPCError(format_os_error(error)) from None
        return report

    async def _build_report(self) -> ServerReport:
        raft = self._raft
        trust = self._identity_store.trust
        own_server = self._config.raft_server
        report = ServerReport(
            name=self._config.node_name,
            id=own_server.id,
            address=own_server.address,
            has_leader=bool(raft.leader_address),
            restored=trust.restored,
            is_authorized=rules.is_authorized(trust.takeover),
            is_confirmed=bool(trust.takeover.confirmed),
            is_requested=recovered_start.is_requested(self._env.files, self._config.data_dir),
        )
        if report.has_leader:
            machines = await self._confirmation.machines() if raft.is_leader else ()
            return replace(report, machines=machines, awaited=self._awaited_names())
        log_data = await recoverable_data.inspect_open_storage(raft.storage, raft.log_state)
        backup, problem = await self._backup_worker(self._newest_backup)
        return replace(
            report,
            is_complete=log_data.is_complete,
            reached=log_data.best.reached,
            log=log_data.log,
            backup=backup,
            backup_problem=problem,
        )

    def _newest_backup(self) -> tuple[DataCopy, str]:
        """Return the newest readable backup, and why a newer one is unreadable. Blocks."""
        problem = ""
        for path in self._backups.newest_paths()[:BACKUPS_TRIED_MAX]:
            try:
                archive = self._open(path)
            except (OSError, DecodeError) as error:
                problem = problem or f"{path}: {format_os_error(error) if isinstance(error, OSError) else error.reason}"
                continue
            meta = archive.meta
            copy = DataCopy(
                path=path,
                is_backup=True,
                term=meta.term,
                index=meta.index,
                written_s=archive.saved_ms // 1000,
                voters=tuple(voters(meta.configuration)),
            )
            return copy, problem
        return DataCopy(), problem

    def _open(self, path: str) -> Archive:
        files = self._env.files
        keys = decode_keys(files.read(f"{self._config.data_dir}/{KEY_FILE}", bytes_max=KEY_FILE_BYTES_MAX))
        archive = Archive(files, path, keys)
        archive.verify()
        return archive

    async def _start_recovery(self, report: ServerReport, source: DataCopy) -> None:
        """Request a recovery with this server alone, and restart. `recovered_start` checks for a quorum once more."""
        if report.has_leader:
            raise RPCError("the cluster has a leader again")
        if not source.index or source not in (report.log, report.backup):
            raise RPCError("the server's data has changed since the plan was made")
        if source.is_backup:
            # A backup has only committed entries of this log. It supersedes a shorter log like a leader's snapshot.
            archive = await self._backup_worker(partial(self._open, source.path))
            await self._raft.storage.create_snapshot(archive.meta, archive.state)
        request_recovery(self._env, self._config.data_dir, {report.id: report.address})
        self._log.warn("an operator has requested a recovery from this server's data", source=source.path)
        self._on_fatal(StartAgain("the cluster is being recovered from this server"))
