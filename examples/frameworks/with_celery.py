"""The Django application's Celery worker. Run `celery --app with_celery worker`.

The worker never starts the `WebService`, so it uses the client without being registered as an instance of `web`.
It reports its health as the service `web-worker`.
"""

import os

import requests
from celery import Celery
from celery.signals import heartbeat_sent
from with_django import fetch_price, live_settings, service
from worker_health import Heartbeat

from pyconsul_agent import ConsulError

app = Celery(broker=os.environ.get("BROKER_URL", "redis://127.0.0.1"))
app.conf.beat_schedule = {"report": {"task": "with_celery.report", "schedule": 60}}
heartbeat_sent.connect(Heartbeat(), weak=False)


@app.task(autoretry_for=(ConsulError, requests.RequestException), retry_backoff=True, max_retries=6)
def report():
    """Write the report, on one worker at a time. The retries outlast a restart of the agent and the lock delay."""
    with service.sync_consul.lock("locks/web/report", timeout="10s", interrupt=False):
        return f"{live_settings().value.color} costs {fetch_price()['price']}"
