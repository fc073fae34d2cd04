"""Removes from a finding's summary the names that a token may not read. Does no I/O."""

from __future__ import annotations

from pyconsul_agent.ops.monitoring.condition import Condition
from pyconsul_agent.primitives import patterns
from pyconsul_agent.structs.diagnosis import ACCESSOR_IDS, Reader

HIDDEN = "(hidden)"
_UUID = patterns.pattern(r"(?i)(?<![\w-])[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}(?![\w-])")


def readable_summary(finding: Condition, reader: Reader) -> str:
    """Return the summary that this reader may see."""
    row = finding.row
    if not row.public:  # every member receives this summary through gossip
        return finding.summary
    # These summaries quote the errors of servers and proxies, in which single names cannot be told from other words.
    if not all(sort in reader.reads_all for sort in row.mentions):
        return row.public
    summary = finding.summary
    for prefix in sorted(finding.key_prefixes, key=len, reverse=True):
        if not reader.reads_keys_under(prefix):
            summary = summary.replace(f" {prefix} (", f" {HIDDEN} (")
    if ACCESSOR_IDS not in reader.reads_all:
        summary = _UUID.sub(HIDDEN, summary)
    return summary
