"""Helpers for starting and peering pyconsul and Consul processes."""

from __future__ import annotations

import socket
from typing import Any

from conformance.dns.replies import packet
from pyconsul_agent.wire import dns
from tests.support.agents import Agent, Program, Start
from tests.support.processes import DNS_PORT
from tests.support.waiting import wait_for, wait_for_value

SETTINGS = '-hcl=disable_update_check=true connect { enabled=true } autopilot { server_stabilization_time="1s" }'


def founder(start: Start, program: Program, name: str, address: str, *flags: str) -> Agent:
    """Start the first server of a cluster, and wait until it has a CA."""
    server = start(program, name, address, "-server", "-bootstrap", SETTINGS, *flags)
    wait_for(lambda: server.get("/v1/connect/ca/roots")["Roots"], what=f"the CA of {name}")
    return server


def member(start: Start, program: Program, name: str, address: str, first: Agent, *flags: str) -> Agent:
    """Start an agent that joins `first`, and wait until it is in the catalog."""
    agent = start(program, name, address, f"-retry-join={first.ip}", "-retry-interval=1s", SETTINGS, *flags)
    wait_for(lambda: agent.get(f"/v1/catalog/node/{name}"), what=f"the registration of {name}")
    return agent


def ok(agent: Agent, method: str, path: str, body: object = b"") -> Any:
    """Return the body of a request that must succeed."""
    response = agent.request(method, path, body)
    assert response.status == 200, f"{method} {path} at {agent.name}: {response.body}"
    return response.body


def register(agent: Agent, service: str, address: str) -> None:
    """Register the one instance of a service, on a node of its own."""
    instance = {"Service": service, "Port": 80, "Tags": ["v1"], "Meta": {"a": "b"}}
    check = {"CheckID": "c", "Name": "c", "ServiceID": service, "Status": "passing"}
    body = {"Node": f"{service}-host", "Address": address, "Service": instance, "Check": check}
    ok(agent, "PUT", "/v1/catalog/register", body)


def export(agent: Agent, service: str, *peers: str) -> None:
    """Export this service and no other."""
    services = [{"Name": service, "Consumers": [{"Peer": peer} for peer in peers]}]
    ok(agent, "PUT", "/v1/config", {"Kind": "exported-services", "Name": "default", "Services": services})


def peer(acceptor: Agent, dialer: Agent, name: str, *addresses: str) -> None:
    """Create a peering that has the same name at both ends."""
    body = {"PeerName": name, "ServerExternalAddresses": addresses}
    token = ok(acceptor, "POST", "/v1/peering/token", body)["PeeringToken"]
    establish(dialer, name, token)


def establish(dialer: Agent, name: str, token: str) -> None:
    """Establish a peering with the cluster that generated the token."""
    body = {"PeerName": name, "PeeringToken": token}

    def establishes() -> bool:
        """Try to establish the peering. A new Consul server issues tokens seconds before it has its certificate."""
        response = dialer.request("POST", "/v1/peering/establish", body)
        if "unrecognized name" in str(response.body).replace("_", " ").lower():
            return False
        assert response.status == 200, response.body
        return True

    wait_for(establishes, what=f"the peering {name}")


def await_import(agent: Agent, service: str, name: str, *addresses: str) -> None:
    """Wait until the instances of a peer's service have these addresses."""

    def imported() -> list[str]:
        return [row["Node"]["Address"] for row in agent.get(f"/v1/health/service/{service}?peer={name}")]

    wait_for_value(imported, list(addresses), f"{service} of {name} at {agent.name}")


def await_state(agent: Agent, name: str, state: str) -> None:
    """Wait until a peering has this state."""
    wait_for_value(lambda: agent.get(f"/v1/peering/{name}")["State"], state, f"the peering {name} at {agent.name}")


def resolve_name(agent: Agent, name: str) -> list[str]:
    """Return the addresses that the agent's DNS gives for a name."""
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.settimeout(5)
        udp.sendto(packet({"name": name, "type": "A"}), (agent.ip, DNS_PORT))
        return [socket.inet_ntoa(record.data[0]) for record in dns.parse_message(udp.recv(4096)).answers]
