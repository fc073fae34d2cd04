"""Checks beside a real Consul: the verdicts on odd answers, and external checks for its server."""

from __future__ import annotations

import socketserver
import threading

import pytest

from tests.support.agents import Start, leader_known
from tests.support.check_answers import ACCEPTED_RESPONSES, REJECTED_RESPONSES
from tests.support.processes import OURS
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long


ANSWERS = [*ACCEPTED_RESPONSES.items(), *REJECTED_RESPONSES.items()]


class Answers(socketserver.StreamRequestHandler):
    """`GET /N` gets answer N."""

    def handle(self) -> None:
        number = int(self.rfile.readline().split()[1][1:])
        while self.rfile.readline().strip():
            pass
        self.wfile.write(ANSWERS[number][1])


def test_check_status_matches_consul_for_unusual_responses(start: Start, real_116: tuple[str, ...]) -> None:
    """What passes with Consul 1.16.4 passes with us, with the same output."""
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Answers) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        quiet = ("-server", "-bootstrap", "-hcl=disable_update_check=true")
        results = []
        for program, name, address in ((real_116, "real", "127.0.1.1"), (OURS, "ours", "127.0.1.2")):
            agent = start(program, name, address, *quiet)
            wait_for(lambda agent=agent: leader_known(agent), f"{name} leads")
            for number, (case, _) in enumerate(ANSWERS):
                url = f"http://127.0.0.1:{server.server_address[1]}/{number}"
                agent.send("/v1/agent/check/register", {"Name": case, "HTTP": url, "Interval": "5s"})

            def all_ran(agent=agent):
                rows = agent.peek("/v1/agent/checks")
                return rows if rows and all(row["Output"] for row in rows.values()) else None

            results.append(wait_for(all_ran, f"{name} has run its checks"))
        server.shutdown()
    for case, _ in ANSWERS:
        theirs, ours = ((rows[case]["Status"], rows[case]["Output"]) for rows in results)
        if theirs[0] == "passing":
            assert ours == theirs, f"{case}: passes"
        else:
            assert ours[0] == ("passing" if case in ACCEPTED_RESPONSES else "critical"), f"{case}: Consul refuses it"


def test_client_runs_external_checks_for_consul_server(start: Start, real: tuple[str, ...]) -> None:
    """Our client agent runs external checks for a server of Consul, and refuses what that would drop."""
    server = start(real, "real", "127.0.1.1", "-server", "-bootstrap", "-hcl=disable_update_check=true")
    flags = ("-retry-join=127.0.1.1", "-retry-interval=1s", "-hcl=external_checks { enabled = true }")
    client = start(OURS, "ours", "127.0.1.2", *flags)
    wait_for(lambda: leader_known(client), "our client knows the leader")
    up = {"HTTP": "http://127.0.1.1:8500/v1/status/leader", "Interval": "1s"}
    down = {"TCP": "127.0.1.1:1", "Interval": "1s", "DeregisterCriticalServiceAfter": "3s"}
    node = {"Node": "ext", "Address": "127.0.1.3", "NodeMeta": {"external-node": "true"}}
    rows = [{"Name": "up", "Definition": up}, {"Name": "down", "ServiceID": "db", "Definition": down}]
    registration = {**node, "Service": {"Service": "db"}, "Checks": rows}
    assert server.send("/v1/catalog/register", registration) is True, "it is registered"
    wait_for(
        lambda: [(row["Name"], row["Status"]) for row in server.peek("/v1/health/node/ext")] == [("up", "passing")],
        "one check passes, the other has taken its service away",
    )
    expecting = {**node, "Check": {"Name": "c", "Definition": {**up, "Expect": {"Status": [200]}}}}
    response = client.send("/v1/catalog/register", expecting)
    assert "Expect is not supported by server real" in str(response), ("Expect is refused", response)
