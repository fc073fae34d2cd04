"""Automatic backups (docs/internals/decisions/0019-backups.md).

Start with `backups`, which schedules them. `backup_writer` saves one, and `backup_copies` uploads it.
"""
