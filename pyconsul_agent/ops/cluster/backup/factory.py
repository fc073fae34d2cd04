"""Builds a server's backup manager from its options."""

from __future__ import annotations

from pyconsul_agent.config.options import Options
from pyconsul_agent.env.aws.s3_bucket import S3Bucket
from pyconsul_agent.ops.cluster.backup.backup_copies import Destination
from pyconsul_agent.ops.cluster.backup.backup_retention import Retention
from pyconsul_agent.ops.cluster.backup.backup_s3 import bucket_settings, copies_backups
from pyconsul_agent.ops.cluster.backup.backups import Backups
from pyconsul_agent.ops.cluster.backup.series import BackupSeries
from pyconsul_agent.server.core import Core


def make_backups(options: Options, core: Core, series: BackupSeries) -> Backups:
    """Create a server's backup manager without starting it."""
    backup = options.backup
    path = backup.path or f"{options.data_dir}/backups"
    retention = Retention(retain=backup.retain, interval_s=backup.interval)
    destination = None
    if copies_backups(options):
        bucket = S3Bucket(core.env.process, core.env.environ, bucket_settings(options))
        destination = Destination(bucket, prunes=backup.s3.prune)
    return Backups(core, series, path=path, retention=retention, destination=destination)
