"""The classes that users start with have an example in their docstring, and it runs."""

import ast
import inspect
import textwrap

import pytest

from pyconsul_agent import Agent, Cluster, Consul, WebService, sync

NAMES = {"Agent": Agent, "Cluster": Cluster, "Consul": Consul, "WebService": WebService, "sync": sync}


def compile_example(documented):
    _, example = inspect.getdoc(documented).split("Example::\n")
    return compile(textwrap.dedent(example), "docstring", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


@pytest.mark.parametrize("kind", [Consul, WebService, Agent, pytest.param(Cluster, marks=pytest.mark.gate)])
async def test_async_example_runs(kind, consul_env):
    await eval(compile_example(kind), dict(NAMES))


@pytest.mark.parametrize("kind", [sync.Consul, sync.Agent, pytest.param(sync.Cluster, marks=pytest.mark.gate)])
def test_blocking_example_runs(kind, consul_env):
    exec(compile_example(kind), dict(NAMES))
