"""SQLAlchemy by service name: `engine_for(consul, "postgresql+psycopg://shop@/shop", "db", tag="primary")`."""

from typing import Any

from sqlalchemy import Engine, create_engine, event
from sqlalchemy.exc import DisconnectionError

from pyconsul_agent import sync


def engine_for(consul: sync.Consul, url: str, service: str, tag: str = "") -> Engine:
    """Return an engine that connects to passing instances. A checkout raises NoInstance if there are none."""
    engine = create_engine(url, pool_pre_ping=True, connect_args={"connect_timeout": 5})

    @event.listens_for(engine, "do_connect")
    def connect(dialect: Any, record: Any, arguments: Any, parameters: dict[str, Any]) -> Any:
        address = record.info["address"] = consul.pick(service, tag=tag)
        try:
            return dialect.connect(*arguments, **{**parameters, "host": address.host, "port": address.port})
        except dialect.loaded_dbapi.OperationalError:
            consul.pick(service, tag=tag, avoid=address)
            raise

    @event.listens_for(engine, "checkout")
    def check(connection: Any, record: Any, proxy: Any) -> None:
        """Reject a connection to a former instance. A ping is not enough: an old primary may still accept queries."""
        address = record.info["address"]
        if consul.pick(service, tag=tag, prefer=address) != address:
            raise DisconnectionError(f"{address} is no longer an instance of {service}")  # the pool reconnects

    return engine
