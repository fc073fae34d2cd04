"""Settings shared by the three applications, read from the keys under `web/`."""

from pathlib import Path

from pydantic import BaseModel

LOCAL_COPY = Path.home() / ".cache" / "web" / "settings.json"
"""A local copy of the settings, which lets a worker start while Consul is unavailable."""


class Settings(BaseModel):
    """The application's settings. Each field maps to a key, such as `web/color`."""

    color: str = "white"
