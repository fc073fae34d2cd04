"""The settings of the three applications: the keys below `web/`."""

from pathlib import Path

from pydantic import BaseModel

LOCAL_COPY = Path.home() / ".cache" / "web" / "settings.json"
"""A worker starts from this file while Consul is away."""


class Settings(BaseModel):
    """Each field is a key, such as `web/color`."""

    color: str = "white"
