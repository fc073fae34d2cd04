"""A target for HTTP checks in virtual time."""

from collections import defaultdict

from pyconsul_agent.env.base import peer_address, serve_streams
from pyconsul_agent.sim.env import make_env

TARGET = "10.9.0.1"


class Target:
    """A web server that records when each path was requested, and by which client."""

    def __init__(self, world):
        self.world = world
        self.status, self.counts = 200, False
        self.asked = defaultdict(list)
        self.before_answer = None

    async def __aenter__(self):
        self._listener = await serve_streams(make_env(self.world, self.world.host(TARGET)).net, self._serve, TARGET, 80)
        return self

    async def __aexit__(self, *_):
        await self._listener.close()

    async def _serve(self, reader, writer):
        try:
            path = (await reader.readuntil(b"\r\n\r\n")).split()[1].decode()
            self.asked[path].append((self.world.loop.time(), peer_address(writer)[0]))
            if self.before_answer is not None:
                await self.before_answer()
            writer.write(b"HTTP/1.1 %d X\r\n\r\n%d" % (self.status, len(self.asked[path]) if self.counts else 0))
        except OSError, EOFError:
            return  # the agent was killed
        finally:
            writer.close()

    def askers(self, since):
        return {ip for requests in self.asked.values() for requested_at, ip in requests if requested_at > since}
