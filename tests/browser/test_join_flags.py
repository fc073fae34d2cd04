"""The web interface's command for a new machine has the same flags as the one that `install -init` prints."""

import json
import subprocess

import pytest

from pyconsul_agent import Agent
from pyconsul_agent.cli.installer.final_report import _join_flags
from tests.support.processes import ROOT
from tests.support.programs import program

MODULE = ROOT / "pyconsul_agent/interfaces/http/ui/model/join.js"
CONFIGS = [
    {},
    {"datacenter": "paris", "domain": "example."},
]


def flags_in_browser(*arguments):
    script = f"{MODULE.read_text()}\nconsole.log(joinFlags(...{json.dumps(arguments)}));"
    return subprocess.check_output([program("node"), "--input-type=module"], input=script, text=True).strip()


@pytest.mark.gate
@pytest.mark.asyncio
@pytest.mark.parametrize("config", CONFIGS, ids=str)
async def test_browser_and_install_print_the_same_join_flags(config):
    async with Agent(**config) as agent:
        options = agent._member.options
        members = await agent.send("GET", "/v1/agent/members")
    flags = flags_in_browser(members.json(), options.domain.strip("."))
    assert flags == " ".join(_join_flags(options))
