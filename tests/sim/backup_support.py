"""The backups of simulated servers."""

from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.wire.backup import decode_keys, decrypt_backup
from pyconsul_agent.wire.snapshot import ArchiveReader

FOLDER = f"{DATA_DIR}/backups"


def list_backups(site, node):
    """Their paths, the oldest first."""
    files = site.files(node)
    return [f"{FOLDER}/{name}" for name in files.list_dir(FOLDER)] if files.is_dir(FOLDER) else []


def read_backup_state(site, node, path, key_file=None):
    """The state stream of a backup."""
    keys, state = decode_keys((key_file or site.read(node, "backup.key")).encode()), []
    reader = ArchiveReader(state.append)
    for chunk in decrypt_backup([site.files(node).read(path)], keys):
        reader.feed(chunk)
    reader.finish()
    return b"".join(state)


async def node_findings(site, node):
    """The summaries of those that are about this node, by kind."""
    all_findings = (await site.ok("GET /v1/status/diagnosis", at=node))["Findings"] or ()
    return {
        finding["Kind"]: finding["Summary"] for finding in all_findings if finding["Node"] == node.flags["node_name"]
    }
