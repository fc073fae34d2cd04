"""Django in the catalog: `gunicorn 'with_django:wsgi()'` or `uvicorn --factory with_django:asgi`."""

import os

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path

from pyconsul_agent import WebService

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["localhost", "testserver", "web.service.consul"])
service = WebService("web", port=int(os.environ.get("PORT", "8000")))


def color(request):
    """Under WSGI, and under Django's test client, `service.consul` blocks."""
    return JsonResponse({"color": service.consul.kv.get("color")})


async def awaited_color(request):
    return JsonResponse({"color": await service.consul.kv.get("color")})


urlpatterns = [path("", color)]


def wsgi():
    """What a project's wsgi.py calls `application`."""
    return service.wsgi(get_wsgi_application())


def asgi():
    """What a project's asgi.py calls `application`."""
    urlpatterns[:] = [path("", awaited_color)]
    return service.asgi(get_asgi_application())
