"""`connect redirect-traffic` with a recording firewall. Real rules: conformance/mesh/test_paths_transparent.py."""

import json
from pathlib import Path

import pytest

from pyconsul_agent.cli import redirection
from pyconsul_agent.cli.commands.connect_redirect import REDIRECT_TRAFFIC
from tests.unit.cli.commands_support import run_command

FLAGS = Path(__file__).resolve().parents[3] / "conformance" / "golden" / "cli" / "flags.json"
BY_PORT = "-proxy-uid=5 -proxy-inbound-port=21000"
SIDECAR = {
    "ID": "web-sidecar-proxy",
    "Kind": "connect-proxy",
    "Port": 21000,
    "Proxy": {
        "DestinationServiceName": "web",
        "Mode": "transparent",
        "TransparentProxy": {"OutboundListenerPort": 15002},
        "Config": {"bind_port": "21001", "envoy_prometheus_bind_addr": "[::]:9102"},
        "Expose": {"Checks": True, "Paths": [{"ListenerPort": 9200}]},
    },
}
RESPONSES = {
    "/v1/agent/service/web-sidecar-proxy": SIDECAR,
    "/v1/agent/service/web": {"ID": "web"},
    "/v1/catalog/node-services/n1?merge-central-config=true": {"Services": [{"ID": "web"}, SIDECAR]},
    "/v1/agent/checks": {
        "own": {"ServiceName": "web", "ExposedPort": 21500},
        "other": {"ServiceName": "db", "ExposedPort": 21501},
    },
}


@pytest.fixture
def applied(monkeypatch):
    """The rules that the command would install. No test here reaches the real firewall."""
    rules = []
    monkeypatch.setattr(redirection.Firewall, "apply", lambda _, wanted: rules.append(wanted))
    return rules


def redirect(line):
    def respond(method, target, *_):
        return (200, RESPONSES[target]) if target in RESPONSES else (404, None)

    return run_command(["connect", "redirect-traffic", *line.split()], respond)[:3]


def test_all_recorded_flags_are_supported():
    recorded_flags = json.loads(FLAGS.read_text())["connect redirect-traffic"]["flags"]
    assert {flag["name"] for flag in recorded_flags} <= {flag.name for flag in REDIRECT_TRAFFIC.all_flags()}


@pytest.mark.parametrize(
    ("more", "excluded"), [("", ["22", "9102", "9200", "21500"]), ("-node-name=n1", ["22", "9102", "9200"])]
)
def test_ports_come_from_the_registration(applied, more, excluded):
    result = redirect(f"-proxy-uid=5 -proxy-id=web-sidecar-proxy -exclude-inbound-port=22 {more}")
    assert result == (0, "    Successfully applied traffic redirection rules\n", "")
    assert applied == [redirection.Redirection(21001, 15002, [5], excluded, [], [])]


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("-proxy-inbound-port=1", "-proxy-uid is required"),
        ("-proxy-uid=5", "either -proxy-id or -proxy-inbound-port"),
        (f"{BY_PORT} -proxy-id=web", "cannot be used with -proxy-id"),
        (f"{BY_PORT} -node-name=n1", "-node-name needs -proxy-id"),
        (f"{BY_PORT} -proxy-outbound-port=70000", "outbound port must be a port from 1 to 65535"),
        (f"{BY_PORT} -exclude-uid=no-such-user", "-exclude-uid must be a user ID"),
        (f"{BY_PORT} -exclude-inbound-port=22,23", "-exclude-inbound-port must be a port"),
        (f"{BY_PORT} -exclude-outbound-port=9:1", "ends before it starts"),
        (f"{BY_PORT} -exclude-outbound-cidr=::/0", "must be an IPv4 network"),
        (f"{BY_PORT} -consul-dns-ip=localhost", "must be an IPv4 address"),
        (f"{BY_PORT} -netns=no-such-namespace", "no-such-namespace does not exist"),
        ("-proxy-uid=5 -proxy-id=typo", "No service with the ID typo"),
        ("-proxy-uid=5 -proxy-id=web", "sidecar is web-sidecar-proxy"),
    ],
)
def test_invalid_input_is_reported_and_changes_nothing(applied, line, text):
    code, _, errors = redirect(line)
    assert (code, applied) == (1, [])
    assert text in errors
