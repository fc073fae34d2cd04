"""A DNS shortcut that builds a UDP reply directly from a node's or a service's rows.

`lookup` and `finish` define the correct reply. This module uses the same functions for names, records and sizes
(`plan`, `resolve`, `finish`), but skips the intermediate coroutines, requests and messages. Host names need further
resolution, and are left to `lookup`. `tests/sim/dns/test_direct_lookups.py` checks that both paths produce the same
bytes and metrics.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from typing import Protocol

from pyconsul_agent.env.base import Clock
from pyconsul_agent.interfaces.dns import plan as plans
from pyconsul_agent.interfaces.dns import resolve
from pyconsul_agent.interfaces.dns.config import DNSConfig
from pyconsul_agent.interfaces.dns.finish import Instances, pack_udp_outcome
from pyconsul_agent.interfaces.dns.plan import NodeLookup, ServiceLookup
from pyconsul_agent.interfaces.dns.reply_cache import FixedReply, ReplySource, random_indexes
from pyconsul_agent.interfaces.dns.resolve import AnswerRecords, RecordContext
from pyconsul_agent.structs.base import NANOSECONDS_PER_SECOND
from pyconsul_agent.structs.catalog import Node
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.wire.dns import AAAA, CNAME, NOERROR, NXDOMAIN, SRV, A, Query

Answer = tuple[bytes, ReplySource | None]
"""A DNS reply, paired with the data needed to build further replies to the same question."""

_COMMON_QUERY_TYPES = frozenset({A, AAAA, SRV})


class CatalogReader(Protocol):
    """A server's catalog, filtered by a token's ACLs.

    A read returns None if this server cannot serve it immediately.
    """

    def node(self, name: str, secret: str, stale: bool) -> Sequence[Node] | None:
        """Return the node that `Catalog.NodeServices` would return, or an empty sequence."""

    def instances(self, service: str, tag: str, secret: str, stale: bool) -> Sequence[CheckServiceNode] | None:
        """Return the rows that `Health.ServiceNodes` would return."""


class DirectAnswers:
    """Builds replies under one DNS configuration.

    The methods that build replies may raise CannotPack, and return None if a host name must be resolved.
    """

    def __init__(self, config: DNSConfig, clock: Clock, random: random.Random) -> None:
        self._config = config
        self._clock = clock
        self._random = random
        self._node_suffixes = _suffixes_for_plan("node", NodeLookup("x", config.datacenter), config)
        self._service_suffixes = _suffixes_for_plan("service", ServiceLookup("x", "", config.datacenter), config)

    def plan(self, name: str, type_: int) -> plans.Plan:
        """Return the same plan as `plan.plan`, with a shortcut for a single label before `node` or `service`."""
        label, _, parent = name.partition(".")
        if type_ in _COMMON_QUERY_TYPES and "\\" not in label and label != "_tcp":
            if parent in self._node_suffixes:
                return NodeLookup(label, self._config.datacenter)
            if parent in self._service_suffixes:
                return ServiceLookup(label, "", self._config.datacenter)
        return plans.plan(name, type_, self._config)

    def covers(self, plan: NodeLookup | ServiceLookup, type_: int) -> bool:
        """Return True if the plan needs only one node, or a service's instances by name and tag, in this datacenter."""
        if plan.datacenter != self._config.datacenter:
            return False
        if isinstance(plan, NodeLookup):
            return type_ in resolve.NODE_TYPES
        return bool(plan.service) and not (plan.connect or plan.ingress or plan.port or plan.place)

    def node(self, query: Query, node: Node | None) -> Answer | None:
        """Build the reply to a node query."""
        if node is None:
            return self.negative(query, NXDOMAIN)
        config = self._config
        records = resolve.node_answer(node, query.name or ".", query.type, config.datacenter, config, {})
        if records.answers and records.answers[0].type == CNAME:
            return None
        reply = pack_udp_outcome(query, NOERROR, records, (), config)
        return reply, FixedReply(reply[2:], None)

    def service(self, query: Query, service: str, instances: Iterable[CheckServiceNode]) -> Answer | None:
        """Build the reply to a service query from its instances, which must be in catalog order."""
        config = self._config
        complete_rows = [row for row in instances if row.node is not None and row.service is not None]
        rows = resolve.healthy_instances(complete_rows, only_passing=config.only_passing)
        if not rows:
            return self.negative(query, NXDOMAIN)
        ttl = resolve.service_ttl(service, config)
        zone_config = plans.config_for_zone(self._zone_of(query), config)
        context = RecordContext(
            query.name or ".", query.type, config.datacenter, ttl, query.edns is not None, zone_config
        )
        if resolve.hosts_to_resolve(rows, context):
            return None
        records = resolve.service_answer(
            [rows[index] for index in random_indexes(self._random, len(rows), len(rows))], context, {}
        )
        if not records.answers:
            return self.negative(query, NOERROR)
        return pack_udp_outcome(query, NOERROR, records, (), config), Instances(rows, context)

    def negative(self, query: Query, rcode: int) -> Answer:
        """Build a reply that contains only the SOA record."""
        soa = resolve.soa(self._zone_of(query), self._config, self._clock.wall_ns() // NANOSECONDS_PER_SECOND)
        reply = pack_udp_outcome(query, rcode, AnswerRecords([], []), (soa,), self._config)
        numeric_fields = soa.data[-1]
        assert isinstance(numeric_fields, bytes), "an SOA record must end with its numeric fields"
        return reply, FixedReply(reply[2:], numeric_fields)

    def _zone_of(self, query: Query) -> str:
        config = self._config
        return plans.zone_of((query.name or ".").lower(), config) if config.alt_domain else config.domain


def _suffixes_for_plan(kind: str, expected_plan: plans.Plan, config: DNSConfig) -> frozenset[str]:
    """Return the domain suffixes for which `x.<suffix>` is parsed into the plan `expected_plan`."""
    domains = [domain for domain in (config.domain, config.alt_domain) if domain]
    names = {f"{kind}.{datacenter}{domain}" for domain in domains for datacenter in ("", f"{config.datacenter}.")}
    # under these names, one particular label spells the other domain
    names -= {domain.partition(".")[2] for domain in domains}
    return frozenset(
        name
        for name in names
        if all(plans.plan(f"x.{name}", type_, config) == expected_plan for type_ in _COMMON_QUERY_TYPES)
    )
