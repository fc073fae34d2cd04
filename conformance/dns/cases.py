"""Reads the recorded DNS cases, and keeps a catalog of what their set-up calls register."""

import json
from pathlib import Path

from conformance.recordings import RECORDED_VERSION
from pyconsul_agent.errors import RPCError
from pyconsul_agent.interfaces.dns.config import DNSConfig
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.catalog import Node, NodeService, NodeServices, ServiceAddress, ServiceNode, Weights
from pyconsul_agent.structs.health import CheckServiceNode, HealthCheck
from pyconsul_agent.structs.requests import (
    IndexedCheckServiceNodes,
    IndexedNodes,
    IndexedNodeServices,
    IndexedServiceNodes,
)

CASES = Path(__file__).resolve().parents[2] / "conformance/golden/dns/cases"
OWN_ADDRESS = "127.0.0.1"


def load(name):
    """Load a recorded case."""
    return json.loads((CASES / f"{name}.json").read_text())


def make_dns_config(case):
    """Return a case's DNS settings."""
    agent_config = case.get("config", {})
    dns_config = agent_config.get("dns_config", {})
    soa = dns_config.get("soa", {})
    alt = agent_config.get("alt_domain", "")
    return DNSConfig(
        node_name="golden",
        domain=agent_config.get("domain", "consul").strip(".").lower() + ".",
        alt_domain=alt.strip(".").lower() + "." if alt else "",
        node_ttl_s=parse_seconds(dns_config.get("node_ttl", "0s")),
        service_ttl_s={name: parse_seconds(text) for name, text in dns_config.get("service_ttl", {}).items()},
        enable_truncate=dns_config.get("enable_truncate", False),
        only_passing=dns_config.get("only_passing", False),
        udp_answer_limit=dns_config.get("udp_answer_limit", 3),
        a_record_limit=dns_config.get("a_record_limit", 0),
        disable_compression=dns_config.get("disable_compression", False),
        node_meta_txt=dns_config.get("enable_additional_node_meta_txt", True),
        soa_refresh_s=soa.get("refresh", 3600),
        soa_retry_s=soa.get("retry", 600),
        soa_expire_s=soa.get("expire", 86400),
        soa_min_ttl_s=soa.get("min_ttl", 0),
    )


def parse_seconds(text):
    """Convert a duration from a case to whole seconds."""
    unit = {"s": 1, "m": 60, "h": 3600}
    if text.endswith("ms"):
        return int(int(text[:-2]) / 1000)
    return int(float(text[:-1]) * unit[text[-1]])


def register(catalog, step):
    """Apply a case's catalog call, without validating it."""
    _, path, body = step["http"]
    if path == "/v1/config":
        catalog.bind(body)
    if path != "/v1/catalog/register" or step["expect"]["status"] != 200:
        return
    for i in range(1, (step.get("times") or 1) + 1):
        text = json.dumps(body)
        if step.get("times"):
            for key, value in (("{i}", i), ("{hi}", i // 250), ("{lo}", i % 250), ("{i3}", f"{i:03}")):
                text = text.replace(key, str(value))
        catalog.register(json.loads(text))


class Catalog:
    """A catalog filled by the set-up calls of a case, answering the calls that DNS makes."""

    def __init__(self):
        self.nodes, self.services, self.checks, self.calls = {}, {}, {}, []
        self.gateways = {}
        self.register(
            {
                "Node": "golden",
                "Address": OWN_ADDRESS,
                "TaggedAddresses": dict.fromkeys(("lan", "lan_ipv4", "wan", "wan_ipv4"), OWN_ADDRESS),
                "NodeMeta": {"consul-network-segment": "", "consul-version": RECORDED_VERSION},
                "Service": {"Service": "consul", "Port": 8300},
                "Check": {"CheckID": "serfHealth", "Status": "passing"},
            }
        )

    def register(self, body):
        name = body["Node"]
        self.nodes[name.lower()] = Node(
            node=name,
            address=body["Address"],
            datacenter="dc1",
            tagged_addresses=body.get("TaggedAddresses"),
            meta=body.get("NodeMeta"),
        )
        if "Service" in body:
            self._service(name, body["Service"])
        for check in body.get("Checks", []) + ([body["Check"]] if "Check" in body else []):
            self._check(name, check)

    def bind(self, entry):
        """Record the services that an ingress gateway's config entry exposes."""
        for listener in entry["Listeners"]:
            for service in listener["Services"]:
                self.gateways.setdefault(service["Name"], set()).add(entry["Name"])

    def _service(self, node, body):
        weights = body.get("Weights")
        if weights and max(weights.values()) > 65535:
            weights = None
        row = NodeService(
            id=body.get("ID") or body["Service"],
            service=body["Service"],
            tags=tuple(body.get("Tags") or ()),
            address=body.get("Address", ""),
            port=body.get("Port", 0),
            tagged_addresses={
                tag: ServiceAddress(address=entry["Address"], port=entry.get("Port", 0))
                for tag, entry in (body.get("TaggedAddresses") or {}).items()
            },
            weights=Weights(passing=weights["Passing"], warning=weights["Warning"])
            if weights
            else Weights(passing=1, warning=1),
        )
        self.services[node.lower(), row.id] = row

    def _check(self, node, body):
        service = body.get("ServiceID", "")
        service_row = self.services.get((node.lower(), service))
        row = HealthCheck(
            node=node,
            check_id=body.get("CheckID") or body.get("Name", ""),
            status=body.get("Status", "critical"),
            service_id=service,
            service_name=service_row.service if service_row else "",
        )
        self.checks[node.lower(), row.check_id] = row

    async def call(self, method, request):
        self.calls.append((method, request))
        if method is methods.CATALOG_LIST_DATACENTERS:
            return ["dc1"]
        if request.datacenter not in ("", "dc1"):
            raise RPCError("No path to datacenter")
        if method is methods.HEALTH_SERVICE_NODES:
            return IndexedCheckServiceNodes(nodes=tuple(self._instances(request)))
        if method is methods.CATALOG_NODE_SERVICES:
            node = self.nodes.get(request.node.lower())
            return IndexedNodeServices(node_services=NodeServices(node=node) if node else None)
        if method is methods.CATALOG_LIST_NODES:
            return IndexedNodes(nodes=tuple(self.nodes.values()))
        if method is methods.CATALOG_SERVICE_NODES:
            rows = [
                ServiceNode(node=node, service_name=row.service, service_address=row.address)
                for (node, _), row in self.services.items()
                if row.address == request.service_address
            ]
            return IndexedServiceNodes(service_nodes=tuple(rows))
        raise RPCError(f"rpc: can't find service {method.name}")

    def _instances(self, request):
        for (node, service_id), row in self.services.items():
            service_names = (
                self.gateways.get(request.service_name, ()) if request.ingress else {request.service_name.lower()}
            )
            if row.service.lower() not in service_names or request.connect:
                continue
            tags = [tag.lower() for tag in row.tags or ()]
            if not all(tag.lower() in tags for tag in request.service_tags or ()):
                continue
            checks = [
                c
                for (check_node, _), c in self.checks.items()
                if check_node == node and c.service_id in ("", service_id)
            ]
            yield CheckServiceNode(node=self.nodes[node], service=row, checks=tuple(checks))
