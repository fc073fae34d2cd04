"""A Django application that registers itself in the catalog.

Run `gunicorn 'with_django:wsgi()'` or `uvicorn --factory with_django:asgi`.
"""

import functools
import os

import requests
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path
from web_settings import LOCAL_COPY, PRICING_URL, Settings

from pyconsul_agent import Check, WebService

ADDRESS = os.environ.get("ADDRESS", "")
PORT = int(os.environ.get("PORT", "8000"))

settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["localhost", "testserver", "web.service.consul"],
    # Without DEBUG, Django only mails a view's traceback to ADMINS. This also writes it to the journal.
    LOGGING={
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {"stderr": {"class": "logging.StreamHandler"}},
        "root": {"handlers": ["stderr"]},
    },
)


def serving_check():
    """Return a check that requests a real view. The service's heartbeat proves only that a process exists."""
    host = f"[{ADDRESS}]" if ":" in ADDRESS else ADDRESS or "127.0.0.1"
    return Check.http(f"http://{host}:{PORT}/", headers={"Host": "localhost"}, interval="5s", timeout="5s")


service = WebService("web", address=ADDRESS, port=PORT, checks=[serving_check()])


@functools.lru_cache(maxsize=1)
def follow_settings(consul):
    return consul.live_settings(Settings, "web", local_copy=LOCAL_COPY)


def live_settings():
    """Return the settings, which are loaded once per client. Each test's agent has its own client."""
    return follow_settings(service.sync_consul)


def color(request):
    return JsonResponse({"color": live_settings().value.color})


def fetch_price():
    with requests.Session() as session:
        session.mount("http://", service.sync_consul.requests_adapter())
        response = session.get(PRICING_URL, timeout=5)
    response.raise_for_status()
    return response.json()


def price(request):
    try:
        return JsonResponse(fetch_price())
    except requests.RequestException:
        return JsonResponse({"detail": "pricing is unavailable"}, status=503)


urlpatterns = [path("", color), path("price", price)]


def wsgi():
    """Return the WSGI application. In a real project, assign it to `application` in wsgi.py."""
    application = service.wsgi(get_wsgi_application())
    live_settings()
    return application


def asgi():
    """Return the ASGI application. In a real project, assign it to `application` in asgi.py."""
    live_settings()
    return service.asgi(get_asgi_application())
