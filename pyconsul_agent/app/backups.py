"""Builds an enrolled server's backups from its options."""

from __future__ import annotations

from pyconsul_agent.config.options import Options
from pyconsul_agent.runtime.enrollment.identity_store import IdentityStore
from pyconsul_agent.server.core import Core
from pyconsul_agent.server.enrollment.backup_retention import Retention
from pyconsul_agent.server.enrollment.backups import Backups


def make_backups(options: Options, core: Core, identity_store: IdentityStore) -> Backups:
    """Return the backups of a server. Nothing runs yet."""
    backup = options.backup
    path = backup.path or f"{options.data_dir}/backups"
    retention = Retention(retain=backup.retain, interval_s=backup.interval)
    return Backups(core, identity_store, path=path, retention=retention)
