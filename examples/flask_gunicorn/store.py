"""Two Flask services: the shop finds a stock by name, and the stock guards its count with a lock.

PORT=8001 gunicorn --preload --workers 2 --bind 127.0.0.1:8001 'store:stock()'
PORT=8000 gunicorn --preload --workers 2 --bind 127.0.0.1:8000 'store:shop()'
"""

import os

import requests
from flask import Flask
from pydantic_settings import BaseSettings

from pyconsul_agent import LockLost, LockTimeout, TransactionFailed, Txn, WebService, sync


class Settings(BaseSettings, env_prefix="STORE_"):
    """From the environment, else from the keys below `store/settings`."""

    currency: str = "EUR"
    capacity: int = 100
    patience_s: float = 10.0

    @classmethod
    def settings_customise_sources(cls, settings_cls, init_settings, env_settings, **_):
        with sync.Consul() as consul:
            return init_settings, env_settings, consul.settings_source(settings_cls, "store/settings")


def started(name):
    service = WebService(name, address=os.environ.get("HOST", "127.0.0.1"), port=int(os.environ["PORT"]))
    return service, service.wsgi(Flask(name))


def stock():
    settings = Settings()
    service, application = started("stock")

    @application.put("/reservations/<int:order>")
    def reserve(order):
        """Idempotent, so that a caller may repeat it at another instance."""
        consul, key = service.consul, f"store/reservations/{order}"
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
    settings = Settings()
    service, application = started("shop")
    session = requests.Session()
    session.mount("http://", service.consul.requests_adapter())

    @application.post("/orders/<int:order>")
    def buy(order):
        try:
            answer = session.put(f"http://stock.service.consul/reservations/{order}", timeout=(2, 30))
        except requests.RequestException as error:
            application.logger.warning("no stock: %s", error)
            return {"error": "no stock answers"}, 503
        return {**answer.json(), "currency": settings.currency}, answer.status_code

    return application
