"""A fast path for node address queries, which goes from the query's bytes to the reply's in one step.

A catalog has far more nodes than services, so most reply cache misses are A or AAAA queries for
`<label>.node[.<datacenter>].<domain>`, where the node has a numeric address. Such a reply has at most one answer and is
never truncated, and all its records have the queried name. All other queries are left to `direct`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from struct import Struct

from pyconsul_agent import patterns
from pyconsul_agent.interfaces.dns import resolve
from pyconsul_agent.interfaces.dns.config import DNSConfig
from pyconsul_agent.interfaces.dns.direct import node_suffixes
from pyconsul_agent.interfaces.dns.finish import COPIED_FLAGS, authoritative_flags
from pyconsul_agent.structs.catalog import Node
from pyconsul_agent.wire.dns import TXT, USUAL_HEADER, CannotPack, pack_record_for_question, txt_rdata

_QUERY_PATTERN = patterns.pattern(
    USUAL_HEADER
    + rb"(.([\w-]{1,63})(\x04[^\0]{1,189}\0)\0[\x01\x1c]..)"  # the question: first label, parent, A or AAAA, class
    + rb"(?:(\0\0\x29..)....(?:\0\0|\0\x0c\0\x0a\0\x08.{8}))?",  # OPT up to its size; no option but a client cookie
    re.DOTALL,
)
_HEADER_AFTER_ID = Struct("!5H")
_OPT_END = bytes(6)


AddressQuestion = tuple[bytes, bytes, bytes | None]
"""The node's name in lower case, the question section, and the beginning of the OPT record."""


class NodeAddresses:
    """Recognizes and answers queries for a node's address, under one DNS configuration."""

    def __init__(self, config: DNSConfig) -> None:
        self._config = config
        self._reply_flags = authoritative_flags(config)
        is_usual = config.udp_answer_limit > 0 and not config.disable_compression and not config.use_cache
        self._node_suffixes = _pack_names(node_suffixes(config) if is_usual else ())

    def parse_question(self, data: bytes) -> AddressQuestion | None:
        """Parse a datagram as a query for a node's address. Return None if it is anything else."""
        match = _QUERY_PATTERN.fullmatch(data)
        if match is None:
            return None
        question, label, parent, opt = match.groups()
        if question[0] != len(label) or parent.lower() not in self._node_suffixes or (opt is not None) != data[11]:
            return None
        return label.lower(), question, opt

    def reply(self, data: bytes, asked: AddressQuestion, node: Node) -> bytes | None:
        """Build the reply without its ID.

        Return None if the address is a host name or the metadata cannot be packed.
        """
        _, question, opt = asked
        config, type_ = self._config, question[-3]
        address = resolve.packed_address(resolve.node_address(node, type_, config.datacenter, config))
        if address is None:
            return None
        answers = type_ == resolve.TYPE_BY_SIZE[len(address)]
        records = pack_record_for_question(type_, config.node_ttl_s, address) if answers else b""
        additional = 0
        if config.node_meta_txt and node.meta:
            additional = len(node.meta)
            try:
                for key, value in node.meta.items():
                    records += pack_record_for_question(
                        TXT, config.node_ttl_s, *txt_rdata(resolve.meta_text(key, value))
                    )
            except CannotPack:
                return None  # the general path omits such metadata
        if opt is not None:
            additional += 1
            records += opt + _OPT_END
        flags = self._reply_flags | (data[2] << 8 | data[3]) & COPIED_FLAGS
        return _HEADER_AFTER_ID.pack(flags, 1, answers, 0, additional) + question + records


def _pack_names(names: Iterable[str]) -> frozenset[bytes]:
    """Return the wire format of the names that need no escaping."""
    plain = [name.encode().split(b".") for name in names if re.fullmatch(r"([a-z0-9_-]{1,63}\.)+", name)]
    return frozenset(b"".join(b"%c%b" % (len(label), label) for label in labels) for labels in plain)
