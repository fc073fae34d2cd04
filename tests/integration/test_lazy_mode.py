"""Our own processes import every module at its first use, and a user's process keeps its own mode."""

import subprocess
import sys

import pytest

from tests.support.processes import ROOT

pytestmark = pytest.mark.process

COMMAND = """
import sys
from pyconsul_agent.__main__ import main
try:
    main()
finally:
    print("\\n", sys.get_lazy_imports(), *sys.modules)
"""
USER_PROGRAM = """
import sys
import pyconsul_agent.__main__
from pyconsul_agent import sync
with sync.Agent() as agent:
    agent.client.kv.put("a", "b")
print(sys.get_lazy_imports(), any("pinned" in repr(finder) for finder in sys.meta_path))
"""


def last_line(program, *arguments):
    output = subprocess.check_output([sys.executable, "-c", program, *arguments], cwd=ROOT, text=True)
    return output.splitlines()[-1].split()


def test_a_command_runs_in_lazy_mode():
    mode, *modules = last_line(COMMAND, "version")
    assert mode == "all"
    assert "asyncio" not in modules


def test_an_embedded_agent_leaves_the_imports_of_its_process_alone():
    assert last_line(USER_PROGRAM) == ["normal", "False"]
