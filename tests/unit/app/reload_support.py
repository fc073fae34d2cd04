"""What test_reload.py shares with other tests."""

import json
from types import SimpleNamespace

from pyconsul_agent.app.compose import Agent
from pyconsul_agent.cli.commands.agent import build_options, sources_from_flags
from pyconsul_agent.env.base import open_stream
from pyconsul_agent.runtime.raft.memory_storage import MemoryRaftStorage, RaftDisk
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.sim.world import World
from pyconsul_agent.telemetry.logging import LogStream, parse_level

IP = "10.0.0.1"
BASE = {
    "data_dir": "/data",
    "bind_addr": IP,
    "client_addr": IP,
    "node_name": "n1",
    "ports": {"rpc": 8400},
    "services": [{"name": "web", "port": 80, "check": {"id": "alive", "ttl": "10m"}}, {"name": "old"}],
    "checks": [{"id": "disk", "name": "disk", "ttl": "10m", "status": "passing"}],
}


def make_config(**changes):
    return {**BASE, **changes}


def run(scenario, base=BASE):
    """Run `scenario(it)` with a client agent `it.agent`, `it.write(config)`, `it.console`."""
    with World(seed=5) as world:
        env = make_env(world, world.host(IP))
        console = []

        def write(config):
            text = config if isinstance(config, str) else json.dumps(config)
            env.files.write_atomic("/etc/c.json", text.encode())

        def read():
            return build_options(sources_from_flags({"paths": ["/etc/c.json"]}, {}), env)

        async def main():
            env.files.make_dirs("/etc")
            write(base)
            logs = LogStream(write=console.append, wall_ns=env.clock.wall_ns, level=parse_level("INFO"), role="client")
            worker = env.blocking.worker("raft")
            agent = Agent(read(), env, logs, lambda _: MemoryRaftStorage(RaftDisk(), blocking=worker), reread=read)
            try:
                await agent.start()
                await scenario(SimpleNamespace(agent=agent, write=write, console=console, logs=logs, env=env))
            finally:
                await agent.stop()

        world.run(main())


async def http(env, method, path):
    reader, writer = await open_stream(env.net, IP, 8500)
    writer.write(f"{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode())
    answer = await reader.read(-1)
    writer.close()
    head, _, body = answer.partition(b"\r\n\r\n")
    return int(head.split()[1]), head.decode(), body
