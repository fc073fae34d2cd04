"""A real agent leaves its stacks on standard error when a fatal signal ends it."""

import resource
import signal
from contextlib import closing, contextmanager

import pytest

from tests.support.addresses import worker_ip
from tests.support.agents import Agent
from tests.support.platforms import needs_proc

pytestmark = [pytest.mark.process, needs_proc]


@contextmanager
def agent_with_quit_handler(folder, handler):
    agent = Agent(folder, worker_ip("127.0.184.3"), "a", "-server", "-bootstrap")
    previous_handler = signal.signal(signal.SIGQUIT, handler)
    try:
        agent.start()
    finally:
        signal.signal(signal.SIGQUIT, previous_handler)
    with closing(agent):
        agent.wait_leader()
        resource.prlimit(agent.pid, resource.RLIMIT_CORE, (0, 0))
        yield agent


@pytest.mark.parametrize("number", [signal.SIGQUIT, signal.SIGSEGV])
def test_fatal_signal_prints_the_stacks_and_ends_the_agent(tmp_path, number):
    with agent_with_quit_handler(tmp_path, signal.SIG_DFL) as agent:
        agent.signal(number)
        assert agent.ended() == -number
        assert 'app/process.py", line' in agent.err


def test_ignored_quit_signal_stays_ignored(tmp_path):
    with agent_with_quit_handler(tmp_path, signal.SIG_IGN) as agent:
        agent.signal(signal.SIGQUIT)
        assert agent.put("/v1/kv/alive")
        assert "process.py" not in agent.err
