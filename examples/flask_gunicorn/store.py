"""Two Flask services: `shop` looks up `stock` by name, and `stock` guards its count with a lock.

PORT=8001 gunicorn --preload --workers 2 --bind 127.0.0.1:8001 'store:stock()'
PORT=8000 gunicorn --preload --workers 2 --bind 127.0.0.1:8000 'store:shop()'

In production, set SETTINGS_COPY to a file such as /var/lib/store/settings.json, so that a worker can start while Consul
is down. Leave it unset in tests, where it would carry one test's settings into the next.
"""

import os

import requests
from flask import Flask
from pydantic_settings import BaseSettings

from pyconsul_agent import LockLost, LockTimeout, TransactionFailed, Txn, WebService


class Settings(BaseSettings, env_prefix="STORE_"):
    """Settings read from the keys under `store/settings`, with the environment as a fallback."""

    currency: str = "EUR"
    capacity: int = 100
    patience_s: float = 10.0


def started(name):
    """Return the client, the live settings and the application."""
    host, port = os.environ.get("HOST", "127.0.0.1"), int(os.environ["PORT"])
    service = WebService(name, address=host, port=port, ttl=os.environ.get("CHECK_TTL", "15s"))
    application = service.wsgi(Flask(name))
    consul = service.sync_consul
    live = consul.live_settings(Settings, "store/settings", local_copy=os.environ.get("SETTINGS_COPY"))
    application.extensions.update(service=service, settings=live)
    return consul, live, application


def stock():
    consul, live, application = started("stock")

    @application.get("/capacity")
    def capacity():
        return {"capacity": live.value.capacity}

    @application.put("/reservations/<int:order>")
    def reserve(order):
        """Reserve an item. This is idempotent, so a caller can retry on another instance."""
        settings, key = live.value, f"store/reservations/{order}"
        # No interrupt is needed: the transaction fails if the lock has been lost.
        with consul.lock("store/lock", timeout=settings.patience_s, interrupt=False) as lock:
            reserved = {*consul.kv.keys("store/reservations/"), key}
            if len(reserved) > settings.capacity:
                return {"error": "sold out"}, 409
            consul.txn([Txn.check_session(lock.key, lock.session), Txn.put(key, "")])
        return {"left": settings.capacity - len(reserved)}

    @application.errorhandler(LockTimeout)
    @application.errorhandler(LockLost)
    @application.errorhandler(TransactionFailed)
    def busy(error):
        return {"error": "busy"}, 503

    return application


def shop():
    consul, live, application = started("shop")
    session = requests.Session()
    session.mount("http://", consul.requests_adapter())

    @application.get("/offer")
    def offer():
        """Return the current offer. This sends no request to Consul, so it works during an outage."""
        response = session.get("http://stock.service.consul/capacity", timeout=(2, 30))
        return {**response.json(), "currency": live.value.currency}, response.status_code

    @application.post("/orders/<int:order>")
    def buy(order):
        try:
            answer = session.put(f"http://stock.service.consul/reservations/{order}", timeout=(2, 30))
        except requests.RequestException as error:
            application.logger.warning("no stock: %s", error)
            return {"error": "no stock instance is responding"}, 503
        return {**answer.json(), "currency": live.value.currency}, answer.status_code

    return application
