"""Validates the `backup` block."""

from __future__ import annotations

import posixpath

from pyconsul_agent.config.options import Options
from pyconsul_agent.errors import ConfigError

BACKUP_INTERVAL_S_MIN = 10.0


def check_backup(options: Options) -> None:
    """Raise ConfigError if a server cannot save backups with these options."""
    retain = options.backup.retain
    interval_s = options.backup.interval
    if (retain is not None and retain < 1) or not (interval_s == 0 or interval_s >= BACKUP_INTERVAL_S_MIN):
        raise ConfigError("backup.retain must be at least 1, and backup.interval at least 10s, or 0 for no backups")
    if options.backup.path and posixpath.normpath(options.backup.path) == posixpath.normpath(options.data_dir):
        raise ConfigError(
            "backup.path cannot be the data directory, which contains the backup key: choose another directory"
        )
    if options.backup.interval and options.dev_mode:
        raise ConfigError("`backup` needs a data directory, which -dev does not have")
