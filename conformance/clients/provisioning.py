"""Terraform and Ansible bring a cluster with ACLs to a declared state, keep it there, and remove it."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path

from conformance.acl.calls import LISTS, manage, ready, request_status
from conformance.clients.installs import HERE, conda_programs, python_client
from conformance.clients.scenario import Scenario
from tests.support.acl import DEFAULT_DENY, MANAGEMENT
from tests.support.agents import Agent
from tests.support.issuer import Issuer
from tests.support.processes import HTTP_PORT

RUN_TIMEOUT_S = 240

Apply = Callable[[str], tuple[int, str]]
"""A function that declares the team with this access level on its keys, or removes the team if the level is "".

It returns the number of changes and the tool's output.
"""


def life_cycle(scenario: Scenario, agent: Agent, issuer: Issuer, apply: Apply) -> None:
    """Run the same steps with either tool, and verify the results by using the tokens."""

    def sizes() -> list[int]:
        return [len(manage(agent, "GET", f"acl/{kind}")) for kind in LISTS]

    def token() -> dict[str, str]:
        (token_row,) = (row for row in manage(agent, "GET", "acl/tokens") if row["Description"].startswith("shop"))
        return dict(manage(agent, "GET", f"acl/token/{token_row['AccessorID']}"))

    def may(step: str, secret: str, *expected: int) -> None:
        actual = (
            request_status(agent, secret, "GET", "kv/shop/level"),
            request_status(agent, secret, "PUT", "kv/shop/other"),
        )
        assert actual == expected, (step, actual)

    def applies(step: str, level: str, count: int) -> None:
        changes, output = apply(level)
        assert changes == count, (step, output[-1400:])

    ready(agent)
    before = sizes()
    apply("read")
    first = token()
    may("the token that it creates reads and does not write", first["SecretID"], 200, 403)
    applies("a second run changes nothing", "read", 0)
    apply("write")
    may("after an update the same token writes", first["SecretID"], 200, 200)
    login = agent.request("POST", "/v1/acl/login", {"AuthMethod": "staff", "BearerToken": issuer.jwt("bob")})
    may("a login by its auth method gets the role", login.body["SecretID"], 200, 200)
    manage(agent, "DELETE", f"acl/token/{first['AccessorID']}")
    applies("a token that somebody deleted is the only change", "write", 1)
    may("and is there again", token()["SecretID"], 200, 200)
    apply("")
    assert sizes() == before, ("it removes all that it made", sizes())


def _run(folder: str, variables: Mapping[str, str], *words: str | Path) -> str:
    """Run a tool and return its output. Raises AssertionError if it fails."""
    done = subprocess.run(
        words, cwd=folder, env={"PATH": os.environ["PATH"], "HOME": folder, "LC_ALL": "C.UTF-8", **variables},
        stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=RUN_TIMEOUT_S,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout[-600:] + done.stderr[-800:]
    return done.stdout


def terraform(scenario: Scenario) -> None:
    """Test Terraform's Consul provider with team.tf."""
    prefix, issuer = conda_programs("terraform"), Issuer()
    tool = prefix / "bin" / "terraform"
    with tempfile.TemporaryDirectory() as folder, scenario.agent("127.18.3.1", DEFAULT_DENY) as agent:
        variables = {
            "CHECKPOINT_DISABLE": "1",
            "CONSUL_HTTP_ADDR": f"{agent.address}:{HTTP_PORT}",
            "CONSUL_HTTP_TOKEN": MANAGEMENT,
            "TF_VAR_method_config": json.dumps(issuer.config, separators=(",", ":")),
        }

        def apply(level: str) -> tuple[int, str]:
            words = ("apply" if level else "destroy", "-auto-approve", "-no-color", f"-var=level={level}")
            output = _run(folder, variables, tool, *words)
            (summary,) = re.findall(r"complete! Resources: (.*)", output)
            return sum(map(int, re.findall(r"\d+", summary))), output

        shutil.copy(HERE / "team.tf", folder)
        _run(folder, variables, tool, "init", f"-plugin-dir={prefix / 'plugins'}")
        life_cycle(scenario, agent, issuer, apply)


def ansible(scenario: Scenario) -> None:
    """Test Ansible's community.general Consul modules with team.yml."""
    python, issuer = python_client("ansible"), Issuer()
    tool = Path(python).with_name("ansible-playbook")
    with tempfile.TemporaryDirectory() as folder, scenario.agent("127.18.3.2", DEFAULT_DENY) as agent:

        def apply(level: str) -> tuple[int, str]:
            values = {
                "address": agent.address, "management": MANAGEMENT, "method_config": issuer.config,
                "level": level, "state": "present" if level else "absent",
            }  # fmt: skip
            output = _run(folder, {"ANSIBLE_PIPELINING": "1"}, tool, HERE / "team.yml", "-e", json.dumps(values))
            (changed_count,) = re.findall(r"changed=(\d+)", output)
            return int(changed_count), output

        life_cycle(scenario, agent, issuer, apply)
