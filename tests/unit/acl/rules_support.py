"""What test_rules.py shares with other tests."""

import json
from pathlib import Path

from pyconsul_agent.structs.acl import ACLToken
from pyconsul_agent.wire.go.gojson_reader import decode

GOLDEN = Path(__file__).resolve().parents[3] / "conformance" / "golden" / "http"


def recorded_steps(name):
    """Each step of a recorded scenario with its answer: status, and the JSON or text of its body."""
    steps = json.loads((GOLDEN / "scenarios" / "acl" / f"{name}.json").read_text())["steps"]
    answers = json.loads((GOLDEN / "transcripts" / "acl" / f"{name}.json").read_text())["steps"]
    for step, answer in zip(steps, answers, strict=True):
        body = answer.get("body") or {}
        yield step, answer["status"], body.get("json", body.get("text"))


def decode_token(body):
    """A token as a recorded answer shows it, without its times."""
    return decode(ACLToken, {name: value for name, value in body.items() if not name.endswith("Time")})
