"""The messages between `cluster recover` and the servers. Only enrolled agents import this module."""

from __future__ import annotations

from pyconsul_agent.structs.base import GoStruct, wire
from pyconsul_agent.structs.enrollment import MachineProgress
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.structs.raft import Server

REPORT = "report"
BEGIN = "begin"
CONFIRM = "confirm"


class DataCopy(GoStruct):
    """A log or backup from which a cluster can continue. An `index` of 0 means that there is no usable data."""

    path: str = wire("Path", default="")
    is_backup: bool = wire("Backup", default=False)
    term: int = wire("Term", default=0)
    index: int = wire("Index", default=0)
    written_s: int = wire("Written", default=0)
    """The time of the last write, in Unix seconds, or 0 if it is unknown."""
    voters: tuple[Server, ...] = wire("Voters", default=())

    @property
    def position(self) -> tuple[int, int]:
        """The last term and index. Of two copies, the one with the higher position is the better one."""
        return self.term, self.index


class RecoveryRequest(GoStruct):
    """One step of a recovery. `csr` proves that the caller has a server's key."""

    step: str = wire("Step", default=REPORT)
    csr: str = wire("CSR", default="")
    source: DataCopy = wire("Source", default=DataCopy())
    """For BEGIN: the copy that the operator has agreed to continue from."""


class ServerReport(GoStruct):
    """What a server can contribute to a recovery. A server that has a leader does not examine its data."""

    name: str = wire("Name", default="")
    id: str = wire("ID", default="")
    address: str = wire("Address", default="")
    has_leader: bool = wire("Leader", default=False)
    restored: int = wire("Restored", default=0)
    """The generation at which the server's cluster was last restored or recovered, or 0."""
    is_authorized: bool = wire("Authorized", default=True)
    """Whether the server may take over the machines from before that."""
    is_confirmed: bool = wire("Confirmed", default=False)
    is_requested: bool = wire("Requested", default=False)
    """Whether the server has a recovery request that it has not applied yet."""
    is_stopped: bool = wire("Stopped", default=False)
    """Whether this report was read from the data directory of an agent that is not running."""
    is_complete: bool = wire("Complete", default=True)
    """Whether the log still has every entry that the server has acknowledged."""
    reached: int = wire("Reached", default=0)
    """The highest index that the server's log is known to have had."""
    log: DataCopy = wire("Log", default=DataCopy())
    backup: DataCopy = wire("NewestBackup", default=DataCopy())
    backup_problem: str = wire("BackupProblem", default="")
    """Why a newer backup than `backup` cannot be read."""
    machines: tuple[MachineProgress, ...] = wire("Machines", default=())
    """The enrolled machines, if the server is the leader."""
    awaited: tuple[str, ...] = wire("Awaited", default=())
    """The lowercase names of the machines that have not returned since this server was restored or recovered."""


RECOVER = Method("Enrollment.Recover", RecoveryRequest, ServerReport)
