"""`kv import` writes in transactions, and still tells exactly which keys it has written."""

import base64
import json
import random
import re

import pytest

from pyconsul_agent.sync import Agent
from tests.unit.cli.commands_support import run_command
from tests.unit.cli.versioned_support import consul

ROOT = "00000000-0000-4000-8000-000000000001"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT, "default": ROOT}}
KEYS = [f"app/{number:03}" for number in range(150)]


def export(values):
    rows = [{"key": key, "flags": len(value), "value": base64.b64encode(value).decode()} for key, value in values]
    return json.dumps(rows)


def imported_keys(out):
    return [line.removeprefix("Imported: ") for line in out.splitlines()]


@pytest.mark.parametrize(
    "config",
    [{}, {"http_config": {"block_endpoints": ["/v1/txn"]}}],
    ids=["transactions", "transactions are blocked"],
)
def test_every_value_arrives_and_the_last_duplicate_wins(config):
    draw = random.Random(1)
    values = [(key, draw.randbytes(draw.randrange(300))) for key in KEYS]
    values[40:40] = [("app/000", b"second"), ("app/large", draw.randbytes(512 * 1024)), ("app/<\u00f6> ?#", b"")]
    with Agent(**config) as agent:
        code, out, _ = consul(str(agent.http), "kv", "import", export(values))
        assert (code, imported_keys(out)) == (0, [key for key, _ in values])
        stored = {entry.key: (entry.value, entry.flags) for entry in agent.client.kv.entries()}
    assert stored == {key: (value, len(value)) for key, value in values}


def test_batch_removes_an_expiry_and_keeps_a_lock():
    with Agent() as agent:
        session = agent.send("PUT", "/v1/session/create").json()["ID"]
        assert agent.send("PUT", f"/v1/kv/{KEYS[1]}?acquire={session}").json()
        agent.client.kv.put(KEYS[0], "old", expire_after="1h")
        code, _, err = consul(str(agent.http), "kv", "import", export((key, b"new") for key in KEYS))
        assert code == 0 and "removes the expiry of 1 of its keys" in err
        assert agent.send("GET", "/v1/kv-expiry/?recurse").json() == []
        assert agent.client.kv.entries(KEYS[1])[0].session == session


def test_import_that_cannot_ask_for_permissions_stops_exactly_at_a_denied_key():
    with Agent(acl=ACL, http_config={"block_endpoints": ["/v1/internal/"]}) as agent:
        rules = 'key_prefix "" { policy = "write" } key "app/100" { policy = "read" }'
        token = agent.client.acl.create_token(policies=[agent.client.acl.create_policy("app", rules).name]).secret
        data = export((key, b"1") for key in KEYS)
        code, out, err = consul(str(agent.http), "kv", "import", f"-token={token}", data)
        assert imported_keys(out) == [entry.key for entry in agent.client.kv.entries()] == KEYS[:100]
    assert code == 1 and "key app/100: " in err and "100 of 150 keys were written, and this one was not" in err


def test_unanswered_transaction_is_named_and_not_repeated():
    def answer(method, target, body, _):
        if target in ("/v1/agent/self", "/v1/internal/acl/authorize"):
            return 403, b"Permission denied"
        return (500, b"leadership lost") if KEYS[64].encode() in body else (200, [])

    code, out, err, requests = run_command(["kv", "import", export((key, b"1") for key in KEYS)], answer)
    assert (code, imported_keys(out)) == (1, KEYS[:64])
    assert "64 of 150 keys were written, and the next 64, up to app/127, were written either all or not at all" in err
    assert [target for method, target, _ in requests if method == "PUT"] == ["/v1/txn"] * 2


@pytest.mark.parametrize("flags", [(), ("-dry-run",)])
def test_every_refused_key_is_named_before_anything_is_written(flags):
    refused = {"app/space ": b"", "app/../up": b"", "app/100": b"", "app/big": bytes(3000), "app/large": bytes(2001)}
    with Agent(acl=ACL, limits={"kv_max_value_size": 2000}) as agent:
        rules = 'key_prefix "" { policy = "write" } key "app/100" { policy = "read" }'
        token = agent.client.acl.create_token(policies=[agent.client.acl.create_policy("app", rules).name]).secret
        data = export({"app/a": b"", "app/fits": bytes(2000), **refused}.items())
        code, _, err = consul(str(agent.http), "kv", "import", f"-token={token}", *flags, data)
        assert not agent.client.kv.entries()
    assert code == 1 and sorted(re.findall(r'would refuse key "(.*?)"', err)) == sorted(refused)


def test_import_writes_what_this_agent_accepts_beyond_the_defaults():
    values = {"app/space ": b"1", "app/../up": b"2", "app/in ner": b"3", "app/a..b": b"4", "app/large": bytes(600_000)}
    with Agent(acl=ACL, disable_kv_key_validation=True, limits={"kv_max_value_size": 700_000}) as agent:
        policy = agent.client.acl.create_policy("app", 'key_prefix "app/" { policy = "write" }')
        token = agent.client.acl.create_token(policies=[policy.name]).secret
        assert consul(str(agent.http), "kv", "import", f"-token={token}", export(values.items()))[0] == 0
        assert {entry.key: entry.value for entry in agent.client.kv.entries()} == values
