"""An agent's threads share one heap. With little memory, it restarts with an allocator that reuses deleted rows."""

import json
import platform
import subprocess
import sys

import pytest

from pyconsul_agent.budget.cache_budget import MIB
from tests.support.platforms import needs_proc
from tests.support.processes import ROOT

pytestmark = needs_proc

PROGRAM = """#!{python} {options}
import json, subprocess, sys
from pathlib import Path
sys.path.extend({search_path!r})  # this interpreter may have its packages only from PYTHONPATH
from pyconsul_agent.env import memory
from pyconsul_agent.env.daemon import allocator

allocator.read_memory_limit = lambda read: {limit_bytes}
allocator.choose_allocator()
rows = [bytes(200) for _ in range(200_000)]
rows = rows[::2000]
used_bytes = memory.read_anonymous_bytes(lambda path: Path(path).read_bytes())
values = [b"x" * 100_000 for _ in range(300)]
growth_bytes = memory.read_anonymous_bytes(lambda path: Path(path).read_bytes()) - used_bytes
print(json.dumps(dict(
    growth_bytes=growth_bytes,
    command=[Path("/proc/self/comm").read_text().strip(), *sys.argv[1:]],
    is_optimized=bool(sys.flags.optimize),
    inherited=subprocess.check_output("/usr/bin/env", text=True).splitlines(),
)))
"""


def run_agent(directory, limit_bytes, options, variables):
    (directory / "pyconsul_agent").symlink_to(ROOT / "pyconsul_agent")
    script = directory / "consul"
    text = PROGRAM.format(python=sys.executable, options=options, limit_bytes=limit_bytes, search_path=sys.path)
    script.write_text(text)
    script.chmod(0o755)
    return json.loads(subprocess.check_output([script, "agent"], env=variables))


@pytest.mark.gate
@pytest.mark.parametrize(
    ("limit_bytes", "options", "chosen", "is_reused"),
    [
        pytest.param(256 * MIB, "", {}, True, id="small"),
        pytest.param(256 * MIB, "", {"PYTHONMALLOC": "pymalloc"}, False, id="small, with Python's allocator"),
        pytest.param(256 * MIB, "-E", {}, True, id="pipx"),
        pytest.param(256 * MIB, "-E", {"PYTHONMALLOC": "malloc"}, True, id="pipx, with the C library's allocator"),
        pytest.param(256 * MIB, "-E", {"PYTHONMALLOC": "pymalloc"}, False, id="pipx, with Python's allocator"),
        pytest.param(256 * MIB, "-EP", {}, True, id="download"),
        pytest.param(None, "-EP", {"PYTHONMALLOC": "malloc"}, True, id="download, with a choice and no limit"),
        pytest.param(256 * MIB, "-sE", {}, False, id="other options that ignore the environment"),
        pytest.param(1024 * MIB, "", {}, False, id="large"),
        pytest.param(None, "", {}, False, id="unknown"),
    ],
)
def test_large_values_reuse_the_memory_of_deleted_rows_under_a_small_limit(
    tmp_path, limit_bytes, options, chosen, is_reused
):
    variables = {"LC_ALL": "C.UTF-8", "PYTHONOPTIMIZE": "1", **chosen}
    report = run_agent(tmp_path, limit_bytes, options, variables)
    assert (report["growth_bytes"] < 10 * MIB) == is_reused
    assert report["command"] == ["consul", "agent"]
    assert report["is_optimized"] == (not options)
    assert dict(line.split("=", 1) for line in report["inherited"]) == variables


WORKER_PROGRAM = """
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from pyconsul_agent.env import memory
from pyconsul_agent.env.daemon import allocator

def used_bytes():
    memory.release_freed_memory()
    return memory.read_anonymous_bytes(lambda path: Path(path).read_bytes())

allocator.read_memory_limit = lambda read: None
allocator.choose_allocator()
bytes(16 * 1024 * 1024)  # as after one large reply
with ThreadPoolExecutor(1) as worker:
    worker.submit(int).result()
    before = used_bytes()
    worker.submit(lambda: len(bytearray(12 * 1024 * 1024))).result()
    print(used_bytes() - before)
"""


@pytest.mark.gate
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc's allocator")
def test_memory_that_a_worker_has_freed_returns_to_the_system():
    assert int(subprocess.check_output([sys.executable, "-c", WORKER_PROGRAM], cwd=ROOT)) < MIB
