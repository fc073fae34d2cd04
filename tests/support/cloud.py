"""Stand-ins for cloud auto-join: Kubernetes' API server on a simulated network, and EC2 and ECS on loopback."""

import contextlib
import http.server
import json
import os
import threading
from urllib.parse import parse_qsl, urlsplit

from tests.support.identity_provider import Provider


def pod(ip, *, phase="Running", ready="True", port=None, ports=(), host_ip="192.168.0.1"):
    """Return a PodList item. `port` is the value of the port annotation."""
    return {
        "metadata": {"name": f"pod-{ip}", "annotations": port and {"consul.hashicorp.com/auto-join-port": port}},
        "spec": {"containers": [{"name": "sidecar"}, {"name": "agent", "ports": list(ports)}]},
        "status": {
            "phase": phase, "podIP": ip, "hostIP": host_ip,
            "conditions": [{"type": "PodScheduled", "status": "True"}, {"type": "Ready", "status": ready}],
        },
    }  # fmt: skip


class APIServer(Provider):
    """Serves `pods` in pages to clients that have `token`. `trouble` maps request numbers to custom handlers."""

    def __init__(self, net, address):
        super().__init__(net, address)
        self.pods, self.token, self.trouble = [], "first-secret", {}

    async def _serve(self, reader, writer):
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        url = urlsplit(head.split()[1])
        query = dict(parse_qsl(url.query))
        self.asked.append((url.path, query))
        offset = int(query.get("continue", 0))
        end = offset + int(query["limit"])
        status, extra_headers = 200, ""
        body = {"metadata": {"continue": str(end)} if end < len(self.pods) else {}, "items": self.pods[offset:end]}
        if len(self.asked) in self.trouble:
            status, extra_headers = self.trouble[len(self.asked)]()
        elif f"\r\nAuthorization: Bearer {self.token}\r\n" not in head:
            status = 401
        if status != 200:
            body = {"kind": "Status", "message": f"refused with {status}"}
        writer.write(f"HTTP/1.1 {status} x\r\n{extra_headers}\r\n{json.dumps(body)}".encode())
        writer.close()


def aws_environment(endpoint):
    """Return variables that restrict botocore to `endpoint`, with no instance metadata, profile, proxy or role."""
    return {
        "AWS_EC2_METADATA_DISABLED": "true", "AWS_ENDPOINT_URL": endpoint, "NO_PROXY": "*", "no_proxy": "*",
        "AWS_CONFIG_FILE": os.devnull, "AWS_SHARED_CREDENTIALS_FILE": os.devnull, "BOTO_CONFIG": os.devnull,
    }  # fmt: skip


def ec2_page(*instances, next_token=""):
    """Build a DescribeInstances response from the XML of each instance."""
    rows = "".join(f"<item><instancesSet><item>{instance}</item></instancesSet></item>" for instance in instances)
    token = f"<nextToken>{next_token}</nextToken>" if next_token else ""
    return 200, f"<DescribeInstancesResponse><reservationSet>{rows}</reservationSet>{token}</DescribeInstancesResponse>"


def ec2_error(status, code, message):
    return (
        status,
        f"<Response><Errors><Error><Code>{code}</Code><Message>{message}</Message></Error></Errors></Response>",
    )


@contextlib.contextmanager
def web_server(answer):
    """Run a loopback server and yield its URL.

    `answer(path, headers, body)` returns a status and a text or JSON body.
    """

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            status, text = answer(self.path, self.headers, body)
            self.send_response(status)
            self.end_headers()
            self.wfile.write((text if isinstance(text, str) else json.dumps(text)).encode())

        do_GET = do_POST

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()
