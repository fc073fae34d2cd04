"""Settings shared by the three applications, read from the keys under `web/`."""

import os

from pydantic import BaseModel

LOCAL_COPY = os.environ.get("SETTINGS_COPY")
"""A file, such as /var/lib/web/settings.json, that lets a worker start while Consul is unavailable.

Set it in production. Leave it unset in tests, where it would carry one test's settings into the next.
"""
PRICING_URL = "http://pricing.service.consul/"


class Settings(BaseModel):
    """The application's settings. Each field maps to a key, such as `web/color`."""

    color: str = "white"
