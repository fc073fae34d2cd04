"""`kv import -dry-run` fails where the import does."""

import base64
import json

import pytest

from pyconsul_agent.sync import Agent
from tests.unit.cli.golden_support import replay

ROOT = "00000000-0000-4000-8000-000000000001"
RULES = 'key_prefix "" { policy = "read" } key_prefix "app/" { policy = "write" } agent_prefix "" { policy = "read" }'


@pytest.fixture(scope="module")
def imported():
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT, "default": ROOT}}
    with Agent(acl=acl, limits={"kv_max_value_size": 1000, "txn_max_req_len": 1000}) as agent:
        policy = agent.client.acl.create_policy("app", RULES)
        token = agent.client.acl.create_token(policies=[policy.name]).secret
        yield lambda *words: replay(
            {"argv": ["consul", "kv", "import", f"-token={token}", *words], "env": {}}, str(agent.http)
        )


@pytest.mark.parametrize(
    ("key", "size", "reason"),
    [
        ("app/b", 1000, ""),
        ("app/b", 1001, "limits.kv_max_value_size is 1000"),
        ("app//b", 800, "limits.txn_max_req_len is 1000"),
        ("app/a\x01b", 1, ""),
        ("app/line\n\u2028", 1, ""),
        ("other", 1, "lacks key:write"),
        ("/app/b", 1, "must not begin with"),
    ],
)
def test_dry_run_predicts_import_result_and_names_key(imported, key, size, reason):
    entries = [{"key": "app/a", "value": ""}, {"key": key, "value": base64.b64encode(b"x" * size).decode()}]
    code, _, err = imported("-dry-run", json.dumps(entries))
    assert code == imported(json.dumps(entries))[0] == bool(reason)
    assert (reason in err and key in err) if reason else not err
