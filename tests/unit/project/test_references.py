"""The descriptions behind docs/reference match the code. A missing one also fails `scripts/reference --check`."""

import io
import re
import runpy
from pathlib import Path

import pytest

from pyconsul_agent import sync
from pyconsul_agent.acl.rules import NAMED_RESOURCES
from pyconsul_agent.app.unsupported import IGNORED_KEYS
from pyconsul_agent.cli.commands.config_explain import descriptions, find_description
from pyconsul_agent.cli.main import main
from pyconsul_agent.config.build import VALUES_WITHOUT_EFFECT
from pyconsul_agent.config.keys import all_keys
from pyconsul_agent.primitives.record import fields
from scripts.lib.reference import python_names

ROOT = Path(__file__).resolve().parents[3]


@pytest.fixture(scope="module")
def reference():
    return runpy.run_path(str(ROOT / "scripts/reference"))


def explain(*words):
    out, err = io.StringIO(), io.StringIO()
    code = main(["config", "explain", *words], out=out, err=err, stdin=io.BytesIO(), environ={})
    return code, out.getvalue() + err.getvalue()


def test_config_keys_match_descriptions():
    assert {find_description(key.name) for key in all_keys()} == set(descriptions())


def test_ignored_keys_match_documentation():
    documented = {
        key.name for key in all_keys() if descriptions()[find_description(key.name)][1].startswith("No effect")
    }
    assert documented == {*IGNORED_KEYS, *VALUES_WITHOUT_EFFECT}


def test_definition_fields_match_descriptions(reference):
    expected = {
        form.__name__: {field.name for field in fields(form) if not field.metadata.get("imported_only")}
        for form, _ in reference["DEFINITIONS"].values()
    }
    assert {name: set(texts) for name, texts in reference["FIELDS"].items()} == expected


def test_documented_parameters_and_permissions_refer_to_existing_routes(reference):
    routes = {f"{method} {route.pattern[4:]}" for route in reference["routes"]() for method, _ in route.methods}
    assert {*reference["ROUTES"]["parameters"], *reference["ROUTES"]["rights"]} <= routes


def test_all_handler_query_parameters_are_documented(reference):
    http = ROOT / "pyconsul_agent/interfaces/http"
    outside_v1 = ("profiles.py", "ui_files.py")
    sources = [path for path in (*http.glob("*.py"), *http.glob("acl/*.py")) if path.name not in outside_v1]
    read_pattern = re.compile(r'query\.(?:get|all)\("([\w-]+)"|"([\w-]+)" (?:not )?in (?:request\.)?query\b')
    read = {first or second for path in sources for first, second in read_pattern.findall(path.read_text())}
    documented = {
        entry.partition(":")[0] for entries in reference["ROUTES"]["parameters"].values() for entry in entries
    }
    assert "recurse" in read
    assert read - documented - set(reference["ROUTES"]["shared"]) == set()


def test_documented_permission_suffices_for_read():
    page = (ROOT / "docs/reference/http.md").read_text()
    rows = re.findall(
        r"^\| `GET (\S+)` \|.* \| (\w+:\w+(?: and \w+:\w+)?)(?: on [^|,]*|; [^|]*)? \| \w* \|$", page, re.M
    )
    assert len(rows) > 60
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": "root"}}
    denied_paths = []
    with sync.Agent(acl=acl, connect={"enabled": True}) as agent:
        secrets = {}
        for number, right in enumerate({right for _, right in rows}):
            rules = "\n".join(rule_for(*permission.split(":")) for permission in right.split(" and "))
            agent.client.acl.create_policy(f"p{number}", rules)
            secrets[right] = agent.client.acl.create_token(policies=[f"p{number}"]).secret
        for path, right in rows:
            if path not in ("/v1/agent/monitor", "/v1/agent/metrics/stream"):  # these never end
                target = f"{path.replace('…', 'web')}?source=a&destination=b&by=source&name=a&kind="
                with sync.Consul(agent.url, token=secrets[right]) as client:
                    denied_paths += [path] * (b"Permission denied" in client.send("GET", target).body)
        with sync.Consul(agent.url, token=secrets["acl:read"]) as client:
            assert b"Permission denied" in client.send("GET", "/v1/kv/web").body
    assert denied_paths == []


def rule_for(resource, level):
    if resource == "intention":
        return f'service_prefix "" {{ policy = "deny" intentions = "{level}" }}'
    return (
        f'{resource}_prefix "" {{ policy = "{level}" }}' if resource in NAMED_RESOURCES else f'{resource} = "{level}"'
    )


def test_public_method_requires_docstring():
    class Thing:
        """Described."""

        __module__ = "pyconsul_agent.thing"

        def bare(self): ...

    with pytest.raises(KeyError, match=r"Thing\.bare has no docstring"):
        list(python_names.section("Thing", Thing))


@pytest.mark.parametrize(
    ("word", "start"),
    [
        ("retry_interval", "retry_interval (duration; default 30s; changes require a restart)\n  Pause between"),
        ("DNS_CONFIG.soa", "dns_config.soa.refresh (integer; default 3600; changes apply on reload)\n"),
        ("cert_file", "cert_file (string; not set by default; changes apply on reload)\n"),
        ("ui", "ui is an alias for ui_config.enabled.\n\nui_config.enabled (boolean; default false;"),
        ("cloud.client_id", "cloud.client_id is accepted but has no effect"),
        ("auto_config.enabled", "auto_config.enabled prevents the agent from starting"),
    ],
)
def test_explain_describes_keys_blocks_and_other_names(word, start):
    code, text = explain(word)
    assert (code, text[: len(start)]) == (0, start)


@pytest.mark.parametrize(
    ("word", "meant"),
    [("datacentre", "datacenter"), ("only_passing", "dns_config.only_passing"), ("ports.htp", "ports.http")],
)
def test_explain_suggests_the_nearest_key(word, meant):
    code, text = explain(word)
    assert code == 1
    assert text.startswith(f'There is no configuration key "{word}". Did you mean {meant}')


def test_explain_requires_one_key():
    assert explain()[0] == explain("server", "bootstrap")[0] == 1
    assert explain("zzzz") == (1, 'There is no configuration key "zzzz".\n')
