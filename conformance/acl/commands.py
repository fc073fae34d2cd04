"""Compares unrecorded ACL commands: pyconsul's CLI on a Consul server, and Consul's CLI on a pyconsul server."""

from __future__ import annotations

import io
import json
import re
import shlex
import subprocess
from collections.abc import Callable, Iterator

from pyconsul_agent.cli.main import main
from tests.support.acl import MANAGEMENT
from tests.support.agents import Agent
from tests.support.issuer import Issuer
from tests.support.processes import HTTP_PORT

Outcome = tuple[int, str, str]
"""A command's exit code, stdout and stderr."""

TIMEOUT_S = 60
UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
VARYING = re.compile(rf'{UUID.pattern}|(?<=Index)"?: +\d+|[0-9a-f]{{64}}|[\w+/]{{43}}=|\d{{4}}-\d\d-\d\d[ T][^"\n]+')
LINES = """
policy create -name p -rules 'operator = "read"' -valid-datacenter dc1 -valid-datacenter dc2 -description '<d>' -meta
policy update -id {start} -name q -format json
policy update -id {id} -name p -no-merge
policy create -name p
policy create -name bad -rules 'acl = "list"'
policy create -name bad -rules @missing.hcl
policy read -id global-management
policy delete -id zz
policy delete
policy update
role create -name r
role create -name r -policy-id zz
role create -name r -node-identity n
role create -name r -service-identity a:b:c
role create -name r -policy-name p -service-identity web:dc1,dc2 -meta
role update -id {start} -policy-name p -service-identity web:dc3 -service-identity db -node-identity n:dc1
role update -id {id} -name r -no-merge -service-identity db -format json
role update -name r
role read -name none
role read -id {unknown}
role read
role delete -name none
role delete
token create -description t -policy-name p -role-name r -node-identity n:dc1 -expires-ttl 1h -local -meta
token update -accessor-id {start} -append-policy-id global-management -service-identity a -node-identity m:dc1
token update -accessor-id {id} -description e -append-service-identity b -node-identity n:dc1 -format json
token clone -accessor-id {id} -format json
token read -accessor-id anonymous
token read -accessor-id {unknown}
token read -accessor-id zz
token delete -accessor-id anonymous
token update
token clone
token delete
auth-method create -name m -type jwt -config {config} -display-name M -token-locality global -max-token-ttl 90m -meta
auth-method update -name m -description d -format json
auth-method update -name m -no-merge -config {config}
auth-method list -meta
auth-method create -name k -type kubernetes
auth-method read -name none
auth-method update
auth-method read
auth-method delete
binding-rule list -method m
binding-rule list -method m -format json
binding-rule create -method m -bind-name a -selector 'value.user == b' -description d -meta
binding-rule update -id {start} -selector '' -bind-type role -format json
binding-rule update -id {id} -no-merge -bind-name c
binding-rule list -method m -meta
binding-rule read -id {unknown}
binding-rule read -id zz
binding-rule read
binding-rule update
binding-rule delete
set-agent-token agent
set-agent-token what
set-agent-token a b c
""".strip().splitlines()
"""The command lines to compare.

`id` is the ID of the most recently created object, and `start` is a prefix of it. `unknown` is the caller's secret,
which is not a valid ID.
"""
LEGACY_LINES = """
policy create -name bad -rules x -from-token y
policy create -name bad -from-token anonymous
token update -id anonymous -upgrade-legacy
translate-rules 'key "a" {{ policy = "read" }} operator = "read"'
translate-rules 'key "a" {{'
translate-rules -token-secret {unknown}
translate-rules -token-secret -token-accessor x
translate-rules
""".strip().splitlines()
"""The command lines for legacy tokens, which need Consul 1.10 or earlier."""
REMOVAL_NOTE = re.compile(r"^Removed .*\n", re.MULTILINE)
"""Only pyconsul names what an update removed (docs/reference/differences.md)."""


def _run_commands(
    lines: list[str], run: Callable[[list[str], dict[str, str]], Outcome], server: Agent, config: str
) -> Iterator[Outcome]:
    environ = {"CONSUL_HTTP_ADDR": f"{server.address}:{HTTP_PORT}", "CONSUL_HTTP_TOKEN": MANAGEMENT}
    last = ""
    for line in lines:
        words = shlex.split(line.format(id=last, start=last[:8], unknown=MANAGEMENT, config=config))
        code, out, err = run(["acl", *words], environ)
        if "create" in words and (match := UUID.search(out)):
            last = match[0]
        yield code, VARYING.sub("#", out), VARYING.sub("#", err)


def _run_our_cli(words: list[str], environ: dict[str, str]) -> Outcome:
    out, err = io.StringIO(), io.StringIO()
    return (
        main(words, out=out, err=err, stdin=io.BytesIO(), environ=environ),
        out.getvalue(),
        REMOVAL_NOTE.sub("", err.getvalue()),
    )


def compare(lines: list[str], real: tuple[str, ...], *, our_server: Agent, real_server: Agent) -> None:
    """Run each command line both ways and compare the output. Both servers must start with the same objects."""

    def theirs(words: list[str], environ: dict[str, str]) -> Outcome:
        done = subprocess.run([*real, *words], env=environ, input="", capture_output=True, text=True, timeout=TIMEOUT_S)
        return done.returncode, done.stdout, done.stderr

    config = shlex.quote(json.dumps(Issuer().config))
    outcome_streams = (
        _run_commands(lines, _run_our_cli, real_server, config),
        _run_commands(lines, theirs, our_server, config),
    )
    differences = [
        f"acl {line}: {actual}, Consul {expected}"
        for line, actual, expected in zip(lines, *outcome_streams, strict=True)
        if actual != expected
    ]
    assert not differences, "\n".join(differences)
