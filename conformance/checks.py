"""Checks beside a real Consul: `python -m conformance.checks`.

In `answers` both agents check one local server, which gives the answers of `TAKEN` and `REFUSED`. The lists are the
verdicts of Consul 1.16.4; `tests/unit/agent/test_outgoing.py` holds our client to them.
Closes with 'N passed, N failed'.
"""

from __future__ import annotations

import gzip
import socketserver
import sys
import threading

from conformance.agents import Checks, cluster, leader_known
from conformance.scenarios import run_scenarios
from tests.support.processes import OURS

OK = b"HTTP/1.1 200 OK\r\n"
END = b"Content-Length: 2\r\n\r\nhi"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"

TAKEN = {
    "the same length twice": OK + b"Content-Length: 2\r\n" + END,
    "a space before the colon": OK + b"X-Served-By : web\r\n" + END,
    "a space in a name": OK + b"Served By: web\r\n" + END,
    "a length with a space before the colon": OK + b"Content-Length : 1\r\n\r\nhi",
    "a length among spaces": OK + b"Content-Length: \t002 \r\n\r\nhi",
    "a folded header": OK + b"X: a\r\n b\r\n\tc\r\n" + END,
    "an empty value": OK + b"X:\r\n" + END,
    "a value beyond ASCII": OK + b"X: \xe9\xff\r\n" + END,
    "a header of 2 MB": OK + b"X: " + b"a" * 2_000_000 + b"\r\n" + END,
    "many headers": OK + b"".join(b"X-%d: a\r\n" % number for number in range(2000)) + END + b"more",
    "two spaces before the status": b"HTTP/1.1  200 OK\r\n" + END,
    "no reason": b"HTTP/1.1 200\r\n" + END,
    "an empty reason": b"HTTP/1.1 200 \r\n" + END,
    "control characters in the reason": b"HTTP/1.1 200 O\x01\tK\r\n" + END,
    "HTTP/1.2": b"HTTP/1.2 200 OK\r\n" + END,
    "HTTP/2.0": b"HTTP/2.0 200 OK\r\n" + END,
    "HTTP/0.9": b"HTTP/0.9 200 OK\r\n" + END,
    "line feeds alone": b"HTTP/1.1 200 OK\nContent-Length: 2\n\nhi",
    "interim answers": b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + OK + END,
    "HTTP/1.0 that claims chunks": b"HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nhi",
    "chunks in capitals": OK + b"Transfer-Encoding: Chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n",
    "chunks with extensions and trailers": CHUNKED + b"1;a=b\r\nh\r\n1 \r\ni\r\n0\r\nX: y\r\n\r\n",
    "chunks and a length": OK + b"Content-Length: 9\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n",
    "a broken chunk": CHUNKED + b"2\r\nhi\r\nzz\r\n",
    "a short body": OK + b"Content-Length: 9\r\n\r\nhi",
    "a long body": OK + END + b" and more",
    "no content with a length": b"HTTP/1.1 204 No Content\r\n" + END,
    "an upgrade that is only offered": OK + b"Connection: Upgrade\r\nUpgrade: h2c\r\n" + END,
    "gzip in two members": OK + b"Content-Encoding: gzip\r\n\r\n" + gzip.compress(b"h") + gzip.compress(b"i"),
    "gzip that is none": OK + b"Content-Encoding: gzip\r\n" + END,
}
"""They pass. The body is `hi`, or nothing in those of `WITHOUT_BODY`."""
WITHOUT_BODY = ("no content with a length", "gzip that is none")

REFUSED = {
    "two lengths": OK + b"Content-Length: 3\r\n" + END,
    "a length that is no number": OK + b"Content-Length: two\r\n\r\nhi",
    "a negative length": OK + b"Content-Length: -1\r\n\r\nhi",
    "a line without a colon": OK + b"nothing\r\n" + END,
    "a bracket in a name": OK + b"X(1): a\r\n" + END,
    "a status of four digits": b"HTTP/1.1 2000 OK\r\n" + END,
    "a tab before the status": b"HTTP/1.1\t200 OK\r\n" + END,
    "small letters in the protocol": b"http/1.1 200 OK\r\n" + END,
    "a head without an end": OK + b"X: a\r\n",
}
ANSWERS = [*TAKEN.items(), *REFUSED.items()]


class Answers(socketserver.StreamRequestHandler):
    """`GET /N` gets answer N."""

    def handle(self) -> None:
        number = int(self.rfile.readline().split()[1][1:])
        while self.rfile.readline().strip():
            pass
        self.wfile.write(ANSWERS[number][1])


def answers(checks: Checks, real: tuple[str, ...]) -> None:
    """What passes with Consul passes with us, with the same output."""
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Answers) as server, cluster(checks) as start:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        quiet = ("-server", "-bootstrap", "-hcl=disable_update_check=true")
        results = []
        for program, name, address in ((real, "real", "127.0.1.1"), (OURS, "ours", "127.0.1.2")):
            agent = start(program, name, address, *quiet)
            checks.until(f"{name} leads", lambda agent=agent: leader_known(agent), 60)
            for number, (case, _) in enumerate(ANSWERS):
                url = f"http://127.0.0.1:{server.server_address[1]}/{number}"
                agent.put("/v1/agent/check/register", {"Name": case, "HTTP": url, "Interval": "5s"})

            def all_ran(agent=agent):
                rows = agent.get("/v1/agent/checks")
                return rows if rows and all(row["Output"] for row in rows.values()) else None

            results.append(checks.until(f"{name} has run its checks", all_ran, 60))
        server.shutdown()
    for case, _ in ANSWERS:
        theirs, ours = ((rows[case]["Status"], rows[case]["Output"]) for rows in results)
        if theirs[0] == "passing":
            checks.equal(f"{case}: passes", ours, theirs)
        else:
            checks.equal(f"{case}: Consul refuses it", ours[0], "passing" if case in TAKEN else "critical")


def external(checks: Checks, real: tuple[str, ...]) -> None:
    """Our client agent runs external checks for a server of Consul, and refuses what that would drop."""
    with cluster(checks) as start:
        server = start(real, "real", "127.0.1.1", "-server", "-bootstrap", "-hcl=disable_update_check=true")
        flags = ("-retry-join=127.0.1.1", "-retry-interval=1s", "-hcl=external_checks { enabled = true }")
        client = start(OURS, "ours", "127.0.1.2", *flags)
        checks.until("our client knows the leader", lambda: leader_known(client), 60)
        up = {"HTTP": "http://127.0.1.1:8500/v1/status/leader", "Interval": "1s"}
        down = {"TCP": "127.0.1.1:1", "Interval": "1s", "DeregisterCriticalServiceAfter": "3s"}
        node = {"Node": "ext", "Address": "127.0.1.3", "NodeMeta": {"external-node": "true"}}
        rows = [{"Name": "up", "Definition": up}, {"Name": "down", "ServiceID": "db", "Definition": down}]
        registration = {**node, "Service": {"Service": "db"}, "Checks": rows}
        checks.equal("it is registered", server.put("/v1/catalog/register", registration), True)
        checks.until(
            "one check passes, the other has taken its service away",
            lambda: [(row["Name"], row["Status"]) for row in server.get("/v1/health/node/ext")] == [("up", "passing")],
            60,
        )
        expecting = {**node, "Check": {"Name": "c", "Definition": {**up, "Expect": {"Status": [200]}}}}
        said = client.put("/v1/catalog/register", expecting)
        checks.note("Expect is refused", "Expect is not supported by server real" in str(said), said)


if __name__ == "__main__":
    sys.exit(run_scenarios("conformance.checks", {"answers": answers, "external": external}, sys.argv[1:]))
