"""Builds DNS answers for services with more than `LARGE` instances.

The work is done in slices, and uses only as many instances as can fit in the reply. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.interfaces.dns import resolve
from pyconsul_agent.interfaces.dns.resolve import AnswerRecords, RecordContext, ResolvedHosts
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.slices import SLICE_ROWS, Steps, in_slices
from pyconsul_agent.wire.dns import DEFAULT_UDP_BYTES, SRV, Query
from pyconsul_agent.wire.dns_trim import TCP_ANSWERS_MAX, TCP_SRV_ANSWERS_MAX, UDP_ANSWERS_MAX

RECORD_BYTES_MIN = 16
"""The size of an A record with a compressed name."""


def distinct_instances(rows: Sequence[CheckServiceNode], context: RecordContext) -> Steps[list[CheckServiceNode]]:
    """Return the instances that each add a distinct answer, in order.

    If there are none, return the first instance that has a host name.
    """
    keys = yield from in_slices(rows, lambda part: [resolve.answer_key(row, context) for row in part])
    first_row_by_key: dict[object, CheckServiceNode] = {}
    for key, row in zip(keys, rows, strict=True):
        first_row_by_key.setdefault(key, row)
    first_row_by_key.pop(None, None)
    alias = first_row_by_key.pop(resolve.ALIAS_KEY, None)
    return list(first_row_by_key.values()) or ([] if alias is None else [alias])


def instances_needed(context: RecordContext) -> int:
    """Return how many distinct instances fill any reply: one more than fits, so that the reply counts as truncated."""
    if context.type == SRV:
        return TCP_SRV_ANSWERS_MAX + 1
    limit = context.config.a_record_limit
    return limit if 0 < limit <= TCP_ANSWERS_MAX else TCP_ANSWERS_MAX + 1


def instances_needed_for_udp(query: Query, context: RecordContext) -> int:
    """Return how many distinct instances fill the UDP reply to this query, like `instances_needed`."""
    size = query.edns.udp_size if query.edns is not None else 0
    return min(
        instances_needed(context), 1 + (size // RECORD_BYTES_MIN if size > DEFAULT_UDP_BYTES else UDP_ANSWERS_MAX)
    )


def service_answer(
    rows: Sequence[CheckServiceNode], context: RecordContext, resolved_hosts: ResolvedHosts
) -> Steps[AnswerRecords]:
    """Build the records of distinct instances like `resolve.service_answer`, one slice at a time."""
    records = AnswerRecords([], [])
    ranks = dict[str, int]()
    for start in range(0, len(rows), SLICE_ROWS):
        yield
        part = resolve.service_answer(rows[start : start + SLICE_ROWS], context, resolved_hosts, ranks)
        records.answers += part.answers
        records.additional += part.additional
    return records
