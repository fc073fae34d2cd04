"""The fixtures of the package, in pytest runs of their own."""

import os
import re
import subprocess
import sys
import textwrap

import pytest

from pyconsul_agent import pytest_plugin
from pyconsul_agent.sync import Agent
from tests.unit.embed.pytest_runs_support import PLUGIN, ROOT
from tests.unit.embed.pytest_runs_support import tests as tests


@pytest.mark.heavy
def test_documented_examples_pass(tests):
    page = (ROOT / "docs/guides/pytest.md").read_text()
    examples = re.findall(r"^```python\n(.*?)^```$", page, flags=re.MULTILINE | re.DOTALL)
    # conformance/test_installation.py installs FastAPI, and runs that suite.
    outcome, output = tests("\n".join(code for code in examples if "fastapi" not in code))
    assert outcome == {"passed": 6}, output


@pytest.mark.heavy
def test_examples_in_fixture_docstrings_pass(tests):
    code = "from pyconsul_agent import sync\n"
    for name in (*pytest_plugin.FIXTURE_NAMES, "consul_env"):
        _, example = getattr(pytest_plugin, name).__doc__.split("Example::\n")
        code += textwrap.dedent(example)
    outcome, output = tests(code)
    assert outcome == {"passed": 4}, output


UNAWAITED = """
import gc, pydantic, pytest

class Agent:
    async def stop(self): ...

class Settings(pydantic.BaseModel):
    color: str = "white"

@pytest.fixture
async def outage(consul):
    consul.hang()

async def test_wrong_fault(consul):
    consul.kill()

async def test_wrong_fixture(outage):
    pass

async def test_wrong_variable(consul):
    web = await consul.service("web")
    result = web.until("critical")

def test_wrong_waits(consul):
    client = consul.awaited.client
    client.live_settings(Settings, "web").wait_until(bool)
    client.lock("job").wait_lost()
    client.election("job", "me").wait_elected()

@pytest.mark.consul_cluster(servers=1)
async def test_wrong_cluster(consul_cluster):
    consul_cluster.until_leader()
    consul_cluster.leader.stop()

async def test_wrong_anyway(consul):
    web = consul.service("web")
    web.status()

def test_after_a_failure():
    gc.collect()

def test_own_class_of_the_same_name():
    Agent().stop()

@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
async def test_turned_off(consul):
    consul.kill()
"""


@pytest.mark.parametrize(
    "options",
    [pytest.param([], marks=pytest.mark.gate), pytest.param(["-Werror::RuntimeWarning"], marks=pytest.mark.heavy)],
    ids=["default", "warnings are errors"],
)
def test_unawaited_fault_or_wait_fails_only_its_own_test(tests, options):
    outcome, output = tests(UNAWAITED, "--asyncio-mode=auto", "-rp", *options)
    assert outcome == {"failed": 5, "error": 1, "passed": 3, "warning": 1}, output
    assert "PASSED test_it.py::test_wrong" not in output
    failures, warnings = output.split("warnings summary")
    assert set(re.findall(r"coroutine '(.*?)' was never awaited", failures)) == {
        "Agent.hang",
        "Agent.kill",
        "Cluster.until_leader",
        "ClusterAgent.stop",
        "Election.wait_elected",
        "LiveSettings.wait_until",
        "Lock.wait_lost",
        "Service.until",
    }
    assert "coroutine 'Agent.stop' was never awaited" in warnings


FORMS = """
import pytest, pytest_asyncio

@pytest.fixture
def color(consul):
    consul.kv.put("color", "blue")

@pytest_asyncio.fixture
async def size(consul):
    await consul.kv.put("size", "5")
    yield 5
    assert await consul.kv.get("size") == "5"

@pytest.fixture(scope="session")
def web(consul_session):
    return consul_session.service("web", port=80)

def test_blocking(consul, color, consul_session, web):
    assert consul.kv.get("color") == "blue"
    assert web.status() == "passing"

@pytest.mark.asyncio
async def test_awaited(consul, color, size, consul_session, web):
    assert await consul.kv.get("color") == "blue"
    assert await consul.kv.get("size") == "5"
    assert (await consul_session.send("GET", "/v1/catalog/service/web")).json()

class TestInClass:
    @pytest_asyncio.fixture
    async def shape(self, consul):
        self.written = await consul.kv.put("shape", "round")

    @pytest.mark.asyncio
    async def test_method(self, shape):
        assert self.written

def test_fresh(consul):
    assert consul.kv.get("color") is None

@pytest.mark.consul(datacenter="paris")
def test_configured(consul):
    assert consul.send("GET", "/v1/catalog/datacenters").json() == ["paris"]

@pytest.mark.asyncio
@pytest.mark.consul_cluster(servers=1, clients=1)
async def test_cluster(consul_cluster):
    assert [agent.name for agent in consul_cluster.agents] == ["server-1", "client-1"]
    await consul_cluster.clients[0].kv.put("a", "1")
"""


@pytest.mark.heavy
def test_fixture_matches_sync_or_async_test(tests):
    outcome, output = tests(FORMS)
    assert outcome == {"passed": 6}, output


@pytest.mark.heavy
def test_plugin_works_with_xdist(tests):
    outcome, output = tests(FORMS, "-n", "2", plugins=("-p", "pytest_asyncio.plugin", "-p", "xdist.plugin"))
    assert outcome == {"passed": 6}, output


@pytest.mark.heavy
@pytest.mark.usefixtures("without_coverage")
def test_plugin_is_lazy_and_works_without_pytest_asyncio(tests):
    code = """
import sys
def test_imports():
    ours = {name for name in sys.modules if name.startswith("pyconsul_agent")}
    assert ours == {"pyconsul_agent", *(f"pyconsul_agent.{name}" for name in ("version", "pytest_plugin"))}
    assert "asyncio" not in sys.modules
def test_blocking(consul):
    consul.kv.put("a", "1")
"""
    outcome, output = tests(code, plugins=("-p", "no:debugging"))  # pdb imports asyncio
    assert outcome == {"passed": 2}, output


@pytest.mark.heavy
def test_failure_report_shows_log_and_catalog(tests):
    code = """
import pytest, urllib.request
def test_wrong(consul):
    consul.service("web", port=80, status="critical")
    consul.kv.put("color", "blue")
    urllib.request.urlopen(consul.url + "/v1/kv/color?raw").close()
    assert False
@pytest.mark.consul_cluster(servers=2)
def test_lost(consul_cluster):
    consul_cluster.leader.kill()
    assert False
@pytest.mark.consul(colour="blue")
def test_misspelt(consul):
    pass
@pytest.fixture(scope="module")
def wide(consul):
    pass
def test_scope(wide):
    pass
"""
    outcome, output = tests(code, "--consul-seed=7")
    assert outcome == {"failed": 2, "error": 2}, output
    assert re.search(r"-+ consul: last log lines of server-1 -+\n.*\[INFO\]", output)
    assert re.search(r"-+ consul: catalog of server-1 -+\nnode     server-1 127\S+ passing\n", output)
    assert re.search(r"\nservice  web web 127\S+:80 critical\nkey      color\n", output)
    assert output.count("consul_cluster: last log lines of") == 2
    assert "invalid config key colour" in output
    assert re.search(r"last requests to server-1 -+\nGET /v1/kv/color\?raw 200\n", output)
    assert re.search(r"seed and faults -+\n--consul-seed=7\nkill server-\d\n", output)
    assert "ScopeMismatch" in output


@pytest.mark.heavy
def test_fixtures_work_with_external_consul(tests):
    code = """
from pyconsul_agent import Txn
def test_it(consul, consul_session):
    assert consul.kv.get("mine") == "kept"
    consul.kv.put("mine", "kept")
    consul.kv.put("new", "1")
    consul.client.txn([Txn.put("mine", "kept"), Txn.put("new too", "1")])
    consul.service("old")
    assert consul.service("web", port=80).status() == "passing"
    assert consul.dns.port and consul.url == consul_session.url
def test_turned(consul):
    consul.advance("1s")
def test_cluster(consul_cluster):
    pass
"""
    with Agent() as running:
        running.service("old")
        running.kv.put("mine", "kept")
        outcome, output = tests(code, "--consul-url", running.url)
        assert outcome == {"passed": 1, "skipped": 2}, output
        assert "cannot be fast-forwarded: it does not run in this process" in output
        assert [entry.key for entry in running.kv.entries()] == ["mine"]
        assert running.send("GET", "/v1/agent/services").json().keys() == {"old"}
        dead_url = running.url
    outcome, output = tests(code, "--consul-url", dead_url)
    assert outcome == {"error": 2, "skipped": 1}, output
    assert f"{dead_url} did not respond" in output


@pytest.mark.gate
def test_project_fixture_with_same_name_is_preserved(tests):
    code = """
import pytest, sys
from unittest.mock import Mock
OWN = Mock()
@pytest.fixture
def consul():
    return OWN
def test_fails(consul):
    assert False
@pytest.mark.asyncio
async def test_own(consul):
    assert consul is OWN and "pyconsul_agent.embed" not in sys.modules
"""
    outcome, output = tests(code)
    assert outcome == {"failed": 1, "passed": 1}, output


FAILS_FIRST = """
def test_without_a_port(consul):
    consul.service("web")
    assert 1 == 2

def test_whose_report_fails(consul, monkeypatch):
    monkeypatch.setattr("pyconsul_agent.embed.failure_report.catalog", None)
    assert 1 == 2

def test_after_them():
    pass
"""


@pytest.mark.heavy
def test_report_error_does_not_abort_run(tests):
    outcome, output = tests(FAILS_FIRST)
    assert outcome == {"failed": 2, "passed": 1}, output
    assert re.search(r"service  web web \S+:0 passing", output)
    assert output.count("the report is incomplete") == 1


OWN_OPTION = """
def pytest_addoption(parser):
    parser.addoption("--consul-url", default="theirs")
"""


@pytest.mark.heavy
@pytest.mark.parametrize("folder", [".", "found/late"])
def test_project_option_does_not_conflict(tests, tmp_path, folder):
    (tmp_path / folder).mkdir(parents=True, exist_ok=True)
    (tmp_path / folder / "conftest.py").write_text(OWN_OPTION)
    (tmp_path / folder / "test_own.py").write_text("""
def test_it(pytestconfig, consul):
    assert (pytestconfig.getoption("--consul-url"), consul.seed) == ("theirs", 7)
""")
    outcome, output = tests("", "--pyconsul-seed=7")
    assert outcome == {"passed": 1}, output


@pytest.mark.heavy
def test_environment_points_to_agent_and_bypasses_proxy(tests):
    code = """
import os, pytest, urllib.request
@pytest.fixture(autouse=True)
def proxy(monkeypatch):
    monkeypatch.setenv("NO_PROXY", "kept.example")
    monkeypatch.delenv("no_proxy", raising=False)
def test_alone(consul_env):
    assert urllib.request.proxy_bypass_environment(os.environ["CONSUL_HTTP_ADDR"])
    assert urllib.request.proxy_bypass_environment("kept.example")
def test_session(consul_env, consul_session):
    assert os.environ["CONSUL_HTTP_ADDR"] == str(consul_session.http)
@pytest.mark.consul_cluster(servers=2)
def test_cluster(consul_cluster, consul_env):
    (follower,) = set(consul_cluster.servers) - {consul_cluster.leader}
    assert os.environ["CONSUL_HTTP_ADDR"] == str(follower.http)
@pytest.mark.consul(datacenter="paris")
def test_marked(consul_session):
    pass
"""
    outcome, output = tests(code)
    assert outcome == {"passed": 3, "error": 1}, output
    assert "@pytest.mark.consul configures the fixture `consul`, not `consul_session`" in output


@pytest.mark.heavy
def test_clients_without_a_url_reach_only_the_agent_of_the_test(tests, consul, monkeypatch):
    code = """
import copy, os, pytest
from pyconsul_agent import Consul, ConsulError, sync
REAL_URL = os.environ["CONSUL_HTTP_ADDR"]
on_import, async_on_import, given = sync.Consul(), Consul(), sync.Consul(REAL_URL)
on_import.pick("web")
def refused():
    return pytest.raises(ConsulError, match="not the test's agent")
@pytest.fixture
def cleanup():
    sync.Consul().kv.clear("shop/")
    yield
    with refused():
        on_import.kv.clear("shop/")
def test_blocking(cleanup, consul_env):
    for call in (on_import.kv.clear, on_import.pick, copy.copy(on_import).kv.clear):
        with refused():
            call("web")
    assert given.kv.get("shop/color") == "blue"
    assert sync.Consul().kv.get("shop/color") is None
async def test_async(consul_env):
    with refused():
        await async_on_import.kv.clear("shop/")
def test_changed_variable(consul_env, monkeypatch):
    with sync.Agent() as other:
        monkeypatch.setenv("CONSUL_HTTP_ADDR", other.url)
        assert sync.Consul().kv.put("a", "1") and other.kv.get("a") == "1"
    monkeypatch.setenv("CONSUL_HTTP_ADDR", REAL_URL)
    with refused():
        sync.Consul().kv.clear("shop/")
def test_without_the_fixture():
    assert on_import.kv.get("shop/color") == "blue"
class TestOwnFixture:
    @pytest.fixture
    def consul_env(self):
        pass
    def test_it(self, consul_env):
        assert on_import.kv.get("shop/color") == "blue"
"""
    consul.kv.put("shop/color", "blue")
    consul.service("web", port=80)
    monkeypatch.setenv("CONSUL_HTTP_ADDR", consul.url)
    outcome, output = tests(code, "--asyncio-mode=auto")
    assert outcome == {"passed": 5}, output
    assert consul.kv.get("shop/color") == "blue"


@pytest.mark.heavy
def test_session_wide_client_works_in_fixtures_that_precede_consul_env(tests):
    code = """
import os, pytest
from pyconsul_agent import sync
@pytest.fixture(scope="session")
def client(consul_session):
    os.environ.update(consul_session.env)
    return sync.Consul()
@pytest.fixture(autouse=True)
def clean(client):
    client.kv.clear("shop/")
@pytest.mark.parametrize("round", [1, 2])
def test_it(consul_env, client, round):
    assert client.kv.put("shop/color", "blue")
"""
    outcome, output = tests(code)
    assert outcome == {"passed": 2}, output


@pytest.mark.heavy
def test_indirect_fixture_is_async_under_anyio_and_trio(tests):
    code = """
import anyio, pytest
@pytest.fixture
def agent(consul):
    consul.kv.put("a", "1")
    return consul
@pytest.fixture
async def web(agent):
    return await agent.service("web", port=80)
@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio", "trio"])
async def test_it(agent, web, anyio_backend):
    with anyio.move_on_after(0.01) as scope:
        await web.until("critical")
    assert scope.cancelled_caught
    assert await agent.kv.get("a") == "1"
    assert (await agent.send("GET", "/v1/catalog/service/web")).json()[0]["ServiceAddress"] == "127.0.0.1"
"""
    outcome, output = tests(code, plugins=("-p", "anyio.pytest_plugin"))
    assert outcome == {"passed": 2}, output


@pytest.mark.gate
def test_indirect_fixture_stays_sync_when_not_awaited(tests):
    code = """
import pytest
@pytest.fixture
def agent(consul):
    return consul
@pytest.mark.asyncio
async def test_it(agent, pytestconfig):
    agent.kv.put("a", "1")
    assert agent.kv.get("a") == await agent.awaited.kv.get("a") == "1"
    assert pytestconfig.getoption("pyconsul_seed") == 7
"""
    outcome, output = tests(code, "--consul-seed=7")
    assert outcome == {"passed": 1}, output


@pytest.mark.heavy
def test_agent_clock_ignores_patches(tests):
    code = """
import freezegun, pytest
from unittest import mock
@pytest.fixture
def patched():
    with freezegun.freeze_time("2001-01-01"), mock.patch("asyncio.sleep") as sleep:
        yield
    sleep.assert_not_called()
def use(consul):
    web = consul.service("web", ttl="30s")
    index = consul.send("GET", "/v1/catalog/services").index
    assert consul.send("GET", f"/v1/catalog/services?index={index}&wait=10ms").status == 200
    assert consul.send("GET", "/v1/agent/connect/ca/leaf/web").json()["ValidAfter"] > "2020"
    assert web.status() == "passing"
    consul.advance("31s")
    assert web.status() == "critical"
def test_patched_before_the_import(patched, consul):
    use(consul)
def test_patched_later(consul, patched):
    use(consul)
def test_without_tasks(monkeypatch, request):
    monkeypatch.setattr("asyncio.create_task", mock.Mock())
    use(request.getfixturevalue("consul"))
def test_no_longer_patched(consul):
    use(consul)
"""
    outcome, output = tests(code)
    assert outcome == {"passed": 4}, output


VERSIONS = """
import pytest

def version(agent):
    return agent.client.agent.info()["Config"]["Version"]

def test_all(consul, consul_session, consul_cluster):
    assert {version(agent) for agent in (consul, consul_session, *consul_cluster.agents)} == {%r}

@pytest.mark.consul(present_version="1.10.11")
def test_marked(consul):
    assert version(consul) == "1.10.11"
"""


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("options", "version"),
    [
        ((), "1.22.0"),
        (("-o", "pyconsul_version=1.10.11"), "1.10.11"),
        (("-o", "pyconsul_version=1.22", "--consul-version", "1.16.4"), "1.16.4"),
    ],
    ids=["default", "ini", "option"],
)
def test_reported_version_is_configurable(tests, options, version):
    outcome, output = tests(VERSIONS % version, *options)
    assert outcome == {"passed": 2}, output
    assert f"pyconsul: the fixtures report Consul {version}\n" in output


@pytest.mark.gate
@pytest.mark.parametrize(
    ("options", "text"),
    [
        (["--consul-version=1.15"], "cannot be '1.15'. Must be one of 1.10.11, 1.16.4, 1.22"),
        (["--consul-version=1.22", "--consul-url=http://127.0.0.1:1"], "cannot be combined with --consul-url"),
    ],
    ids=["unknown", "running"],
)
def test_unsupported_version_is_rejected(tmp_path, options, text):
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *PLUGIN, *options], cwd=tmp_path, capture_output=True, text=True, timeout=120,
        env={**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
    )  # fmt: skip
    assert done.returncode == pytest.ExitCode.USAGE_ERROR and text in done.stderr


@pytest.mark.heavy
def test_pytest_does_not_rewrite_installed_package_modules(tmp_path):
    (tmp_path / "pyconsul_agent").symlink_to(ROOT / "pyconsul_agent")
    (info := tmp_path / "pyconsul_agent-0.dist-info").mkdir()
    (info / "METADATA").write_text("Name: pyconsul-agent\nVersion: 0\n")
    (info / "RECORD").write_text("pyconsul_agent/__init__.py,,\n")
    (info / "entry_points.txt").write_text("[pytest11]\npyconsul = pyconsul_agent.pytest_plugin\n")
    (tmp_path / "test_it.py").write_text(
        "import pyconsul_agent.primitives.backoff\n"
        "def test_it():\n"
        "    assert '@pytest_ar' in globals() and '@pytest_ar' not in vars(pyconsul_agent.primitives.backoff)\n"
    )
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "test_it.py"],
        cwd=tmp_path, capture_output=True, text=True, timeout=120,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout


@pytest.mark.gate
@pytest.mark.parametrize(("project", "is_warned"), [("[project]", False), ("[tool.pytest.ini_options]", True)])
def test_unconfigured_project_gets_no_pytest_asyncio_warning(tmp_path, project, is_warned):
    (tmp_path / "pyproject.toml").write_text(project)
    command = [sys.executable, "-m", "pytest", *PLUGIN, "-p", "pytest_asyncio.plugin", "-p", "no:cacheprovider"]
    environ = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=120)
    assert ("is unset" in done.stdout + done.stderr) == is_warned


@pytest.mark.heavy
@pytest.mark.parametrize("first", ["test_outside", "test_inside"])
def test_children_of_multiprocessing_get_the_environment_of_their_test(tests, monkeypatch, first):
    code = f"""
import multiprocessing, os, pytest
from concurrent.futures import ProcessPoolExecutor
def in_child(method, function, *arguments):
    with ProcessPoolExecutor(1, method and multiprocessing.get_context(method)) as pool:
        return pool.submit(function, *arguments).result()
def test_first(request):
    if {first == "test_inside"}:
        request.getfixturevalue("consul_env")
    in_child(None, abs, 1)
@pytest.mark.parametrize("method", [None, "forkserver", "spawn", "fork"])
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_inside(consul, consul_env, method):
    assert in_child(method, os.getenv, "CONSUL_HTTP_ADDR") == str(consul.http)
def test_outside():
    assert in_child(None, os.getenv, "CONSUL_HTTP_ADDR") == "developer:8500"
    assert in_child(None, os.getppid) != os.getpid(), "the fork server is its parent"
"""
    monkeypatch.setenv("CONSUL_HTTP_ADDR", "developer:8500")
    outcome, output = tests(code)
    assert outcome == {"passed": 6}, output
