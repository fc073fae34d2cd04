"""An agent with little memory restarts with an allocator that can reuse the memory of deleted rows."""

import os
import subprocess
import sys

import pytest

from pyconsul_agent.env.cache_budget import MIB
from tests.support.platforms import needs_proc
from tests.support.processes import ROOT

pytestmark = needs_proc

PROGRAM = """#!{python}
import os, sys
from pathlib import Path
from pyconsul_agent.env import allocator, memory

allocator.read_memory_limit = lambda read: {limit_bytes}
allocator.choose_allocator()
rows = [bytes(200) for _ in range(200_000)]
rows = rows[::2000]
used_bytes = memory.read_anonymous_bytes(lambda path: Path(path).read_bytes())
values = [b"x" * 100_000 for _ in range(300)]
growth_bytes = memory.read_anonymous_bytes(lambda path: Path(path).read_bytes()) - used_bytes
print(os.environ.get("PYTHONMALLOC"), Path("/proc/self/comm").read_text(), sys.argv[1], growth_bytes)
"""


@pytest.mark.gate
@pytest.mark.parametrize(
    ("limit_bytes", "chosen", "expected"),
    [(256 * MIB, "", "malloc"), (256 * MIB, "pymalloc", "pymalloc"), (1024 * MIB, "", "None"), (None, "", "None")],
)
def test_large_values_reuse_the_memory_of_deleted_rows_under_a_small_limit(tmp_path, limit_bytes, chosen, expected):
    script = tmp_path / "consul"
    script.write_text(PROGRAM.format(python=sys.executable, limit_bytes=limit_bytes))
    script.chmod(0o755)
    environ = {name: value for name, value in os.environ.items() if name != "PYTHONMALLOC"}
    environ["PYTHONPATH"] = str(ROOT)
    if chosen:
        environ["PYTHONMALLOC"] = chosen
    output = subprocess.run([script, "agent"], env=environ, capture_output=True, text=True, check=True).stdout
    allocator, process_name, argument, growth_bytes = output.split()
    assert (allocator, process_name, argument) == (expected, "consul", "agent")
    assert (int(growth_bytes) < 10 * MIB) == (allocator == "malloc")
