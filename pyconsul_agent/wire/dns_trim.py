"""Truncates DNS replies to fit their transport, keeping exactly the same records as Consul.

The number of answers that survives depends on the exact size of the compressed message. For plain UDP queries with more
answers than the limit, the uncompressed size is used instead.

compat: Consul drops the OPT record from a reply that it truncates, which RFC 6891 forbids. pyconsul restores it.
"""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent.structs.slices import SLICE_ROWS, Steps
from pyconsul_agent.wire.dns import CNAME, DEFAULT_UDP_BYTES, HEADER_BYTES, OPT, SRV, Edns, Message, Record, pack

UDP_ANSWERS_MAX = 8
UDP_HEADROOM = 7
TCP_TRIM_BYTES = 65_523
TCP_BYTES_MAX = 65_535
TCP_ANSWERS_MAX = 4096
TCP_SRV_ANSWERS_MAX = 1024
BISECT_ABOVE_BYTES = 100
"""The excess size in octets above which truncation uses binary search instead of dropping answers one by one."""

BISECT_TOLERANCE_BYTES = 10

NAME_OVERHEAD = 2
"""The octets of a name in addition to its characters: the first length, and the terminator if there is no final dot."""

QUESTION_OVERHEAD = NAME_OVERHEAD + 4
RECORD_OVERHEAD = NAME_OVERHEAD + 10


class _Trimmer:
    """The state of a reply that is being truncated."""

    def __init__(self, message: Message, *, compress: bool) -> None:
        self.message = message
        self.compress = compress
        self._glue = _first_by_owner(message.additional)
        self._opt_records = [record for record in message.additional if record.type == OPT]

    def size(self) -> Steps[int]:
        size = len(pack(self.message, compress=self.compress))
        if len(self.message.answers) > SLICE_ROWS:
            yield
        return size

    def keep(self, answers: list[Record]) -> None:
        """Keep only these answers and the additional records that they need."""
        self.message.answers = answers
        if self._glue:
            self.message.additional = _glue_of(answers, self._glue)

    def cut(self, limit: int, target_bytes: int) -> Steps[None]:
        """Truncate until the message has at most `limit` octets or one answer.

        The binary search targets `target_bytes` octets.
        """
        if _certainly_fits(self.message, limit):
            return
        while len(self.message.answers) > 1 and (yield from self.size()) > limit:
            self.message.authority = []
            if (yield from self.size()) - target_bytes > BISECT_ABOVE_BYTES:
                self.keep((yield from self._bisect_answers(target_bytes)))
            else:
                self.keep(self.message.answers[:-1])

    def restore_opt(self, limit: int) -> Steps[None]:
        """Restore the OPT record if it was dropped, and drop answers until the message fits in `limit` octets."""
        message = self.message
        while self._opt_records and self._opt_records[-1] not in message.additional:
            message.additional = [*message.additional, *self._opt_records]
            if len(message.answers) > 1 and (yield from self.size()) > limit:
                self.keep(message.answers[:-1])

    def _bisect_answers(self, target_bytes: int) -> Steps[list[Record]]:
        answers = self.message.answers
        low, high = 0, len(answers) + 1
        while high - low > 1:
            middle = low + (high - low) // 2
            self.keep(answers[:middle])
            size = yield from self.size()
            if size > target_bytes:
                high = middle
            elif target_bytes - size < BISECT_TOLERANCE_BYTES:
                return answers[:middle]
            else:
                low = middle
        return answers[:low]


def trim_udp_in_steps(message: Message, edns: Edns | None, *, answer_limit: int, compress: bool) -> Steps[bool]:
    """Truncate `message` in place for UDP. Return whether answers were removed."""
    original_count = len(message.answers)
    udp_bytes_max = max(DEFAULT_UDP_BYTES, edns.udp_size if edns is not None else 0)
    limit = min(UDP_ANSWERS_MAX, answer_limit)
    is_over_limit = udp_bytes_max == DEFAULT_UDP_BYTES and original_count > limit
    if original_count <= 1 and not is_over_limit:
        return False
    trimmer = _Trimmer(message, compress=compress)
    if is_over_limit:
        trimmer.compress = False
        trimmer.keep(message.answers[:limit])
    yield from trimmer.cut(udp_bytes_max - UDP_HEADROOM, udp_bytes_max)
    yield from trimmer.restore_opt(udp_bytes_max)
    return len(message.answers) < original_count


def untrimmed_bytes_max(answer_count: int, edns: Edns | None, answer_limit: int) -> int:
    """Return the size up to which a UDP message with this many answers needs no truncation, or 0 if it has too many."""
    if edns is not None and edns.udp_size > DEFAULT_UDP_BYTES:
        return edns.udp_size - UDP_HEADROOM
    return DEFAULT_UDP_BYTES - UDP_HEADROOM if answer_count <= min(answer_limit, UDP_ANSWERS_MAX) else 0


def trim_tcp_in_steps(message: Message, *, compress: bool) -> Steps[bool]:
    """Truncate `message` in place for TCP. Return whether answers were removed."""
    original_count = len(message.answers)
    if original_count <= 1:
        return False
    trimmer = _Trimmer(message, compress=compress)
    is_srv = message.question is not None and message.question[1] == SRV
    message.answers = message.answers[: TCP_SRV_ANSWERS_MAX if is_srv else TCP_ANSWERS_MAX]
    yield from trimmer.cut(TCP_TRIM_BYTES, TCP_TRIM_BYTES)
    yield from trimmer.restore_opt(TCP_BYTES_MAX)
    return len(message.answers) < original_count


def _certainly_fits(message: Message, limit: int) -> bool:
    """Return whether the message certainly fits, based on its uncompressed size. Most do, and packing is expensive."""
    size = HEADER_BYTES
    if message.question is not None:
        size += len(message.question[0]) + QUESTION_OVERHEAD
    for section in (message.answers, message.authority, message.additional):
        for name, _, _, data, _ in section:
            size += len(name) + RECORD_OVERHEAD
            for part in data:
                size += len(part) + NAME_OVERHEAD
                if isinstance(part, str) and not part.isascii():
                    return False  # the encoded form has more octets than characters
            if size > limit:
                return False
    return size <= limit


def _first_by_owner(records: list[Record]) -> dict[str, Record]:
    by_owner: dict[str, Record] = {}
    for record in records:
        by_owner.setdefault(record.name.lower(), record)
    return by_owner


def _glue_of(answers: list[Record], glue: Mapping[str, Record]) -> list[Record]:
    """Return one record for each target of the SRV answers, following CNAMEs."""
    records: list[Record] = []
    seen_targets: set[str] = set()
    for answer in answers:
        if answer.type != SRV:
            continue
        target = str(answer.data[-1]).lower()
        while target not in seen_targets:
            seen_targets.add(target)
            record = glue.get(target)
            if record is None:
                break
            records.append(record)
            if record.type != CNAME:
                break
            target = str(record.data[-1]).lower()
    return records
