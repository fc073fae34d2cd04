"""redis-py by service name: `redis_for(consul, "cache", tag="primary")`."""

from typing import Any

import redis

from pyconsul_agent import ConsulError, sync


def redis_for(consul: sync.Consul, service: str, tag: str = "", **options: Any) -> redis.Redis:
    """Return a client that connects to passing instances. `options` are passed to `redis.Connection`."""

    class ServiceConnection(redis.Connection):
        def connect(self) -> None:
            """Connect to a passing instance. The pool calls this before each command, even if already connected."""
            present = (self.host, self.port)
            try:
                address = consul.pick(service, tag=tag, prefer=present)
            except ConsulError as error:
                raise redis.ConnectionError(str(error)) from error
            if address != present:
                self.disconnect()
                self.host, self.port = address
            try:
                super().connect()
            except redis.ConnectionError, redis.TimeoutError:
                consul.pick(service, tag=tag, avoid=address)
                raise

    options = {"host": service, "socket_connect_timeout": 5, **options}
    return redis.Redis.from_pool(redis.ConnectionPool(connection_class=ServiceConnection, **options))
