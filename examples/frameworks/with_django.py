"""A Django application that registers itself in the catalog.

Run `gunicorn 'with_django:wsgi()'` or `uvicorn --factory with_django:asgi`.
"""

import functools
import os

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path
from web_settings import LOCAL_COPY, Settings

from pyconsul_agent import WebService

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["localhost", "testserver", "web.service.consul"])
service = WebService("web", port=int(os.environ.get("PORT", "8000")))


@functools.cache
def live_settings():
    """Load the settings on first use, so that a test can import this module before setting Consul's address."""
    return service.sync_consul.live_settings(Settings, "web", local_copy=LOCAL_COPY)


def color(request):
    return JsonResponse({"color": live_settings().value.color})


urlpatterns = [path("", color)]


def wsgi():
    """Return the WSGI application. In a real project, assign it to `application` in wsgi.py."""
    live_settings()
    return service.wsgi(get_wsgi_application())


def asgi():
    """Return the ASGI application. In a real project, assign it to `application` in asgi.py."""
    live_settings()
    return service.asgi(get_asgi_application())
