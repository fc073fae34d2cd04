"""Encodes the reply to a repeated query once, until its rows differ. Only its metadata is encoded for each call.

Bytes are reused only for rows that are equal to the caller's own reply, so this cache knows nothing about tokens or
commits. The comparison is cheap, because unchanged rows are the same objects.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

from msgpack import Packer

from pyconsul_agent.budget.cache_budget import CacheBudget
from pyconsul_agent.budget.large_reads import reserve
from pyconsul_agent.budget.read_cache import ReadCache
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.structs.query_key import query_key
from pyconsul_agent.structs.slices import LARGE_ROW_COUNT, ROW_BYTES, Steps, count_rows
from pyconsul_agent.wire import msgpack
from pyconsul_agent.wire.encoded_list import ROW_MEMORY_FACTOR, EncodedList, Rows, is_long_list
from pyconsul_agent.wire.sliced import encode_in_steps


class _Template:
    """An encoded reply, with gaps in `parts` for the two fields that differ between callers."""

    __slots__ = ("content", "gaps", "lists", "parts")

    def __init__(self, content: object) -> None:
        self.content = content
        """The reply, with those two fields set to zero."""
        self.parts: list[bytes] = []
        self.gaps: dict[str, int] = {}
        self.lists: dict[str, EncodedList] = {}


class EncodedReplies:
    """Encodes the replies of one server."""

    def __init__(self, budget: CacheBudget) -> None:
        self._budget = budget
        self._templates = ReadCache[Hashable, _Template](budget, may_restart=True)
        self._packer = Packer(use_bin_type=False)

    def encode(self, method: Method[Any, Any], request: Any, reply: Any) -> Steps[bytes]:
        """Return the same bytes as `msgpack.encode(reply)`, in slices if the reply is large and has changed."""
        # Python finds 1 and True equal. A stored row has an index that tells such versions apart, but a merged one
        # takes its free-form values from other rows.
        key = None if getattr(request, "merge_central_config", False) else query_key(method, request)
        template = None if key is None else self._templates.get(key)
        if template is None and (key is None or not self._templates.admits(key)):
            return (yield from encode_in_steps(reply, reserve))
        content = replace(reply, index=0, last_contact=0)
        if template is None or template.content != content:
            template = yield from self._build(content, {} if template is None else template.lists)
            if template is None:
                return (yield from encode_in_steps(reply, reserve))
            self._templates.put(key, template, (1 + ROW_MEMORY_FACTOR) * sum(map(len, template.parts)))
        template.content = content  # equal rows may be newer objects, which the next comparison will meet
        parts = template.parts
        parts[template.gaps["Index"]] = self._packer.pack(reply.index)
        parts[template.gaps["LastContact"]] = self._packer.pack(reply.last_contact)
        return b"".join(parts)

    def clear(self) -> None:
        """Release all entries."""
        self._templates.clear()

    def _build(self, content: object, previous_lists: dict[str, EncodedList]) -> Steps[_Template | None]:
        """Return the template, or None if the reply is too large to be cached."""
        template = _Template(content)
        parts = template.parts
        packer = self._packer
        fields = msgpack.to_plain_shallow(content)
        is_large = count_rows(content) > LARGE_ROW_COUNT
        if is_large:
            yield  # allocate nothing before the request has its turn
        list_bytes = 0
        parts.append(packer.pack_map_header(len(fields)))
        for name, value in fields.items():
            parts[-1] += packer.pack(name)
            if name in ("Index", "LastContact"):
                template.gaps[name] = len(parts)
                parts += b"", b""
            elif value is None or value == "" or isinstance(value, int):
                parts[-1] += packer.pack(value)
            elif is_long_list(value):
                parts[-1] += packer.pack_array_header(len(value))
                encoded_list = previous_lists.get(name) or EncodedList(_encode_rows, self._budget.list_bytes_max)
                template.lists[name] = encoded_list
                for batch in encoded_list.batches(value):
                    parts += batch
                    list_bytes += sum(map(len, batch))
                    if list_bytes > self._budget.list_bytes_max:
                        return None
                    if is_large:
                        yield
                parts.append(b"")
            elif count_rows(value) * ROW_BYTES > self._budget.list_bytes_max:
                return None
            elif is_large:
                parts += (yield from encode_in_steps(value, reserve)), b""
            else:
                parts += msgpack.encode_rows(value), b""
        return template


def _encode_rows(rows: Rows) -> bytes:
    return b"".join(map(msgpack.encode_rows, rows))
