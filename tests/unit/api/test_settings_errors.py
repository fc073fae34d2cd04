"""The errors for refused settings name keys and kinds of error, and never a value."""

import traceback
from typing import Annotated, Literal
from urllib.parse import urlsplit
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import AfterValidator, BaseModel, Field, SecretStr, field_validator
from pydantic_core import PydanticCustomError

from pyconsul_agent import ConfigError
from pyconsul_agent.api.endpoints.kv_calls import Entry
from pyconsul_agent.api.for_settings import SettingsKeys

SECRET = "Zq7hidden"


def shout(value):
    raise ValueError(f"unknown plan {value.upper()[:3]}, ask sales")


def look_up(value):
    return {"free": "free"}[value]


def refuse(value):
    raise ValueError("must not be empty")


def refuse_weak(value):
    raise ValueError(f"{value} is too weak" if value == "Zq7hidden" else "")


def refuse_with_own_type(value):
    raise PydanticCustomError("bad_plan", f"bad {value}")


def refuse_as_config(value):
    raise ConfigError(f"cannot use {value}")


class Cat(BaseModel, extra="forbid"):
    kind: Literal["cat"] = "cat"
    lives: int = 9


class Dog(BaseModel):
    kind: Literal["dog"]


class Shop(BaseModel):
    workers: int = Field(1, gt=0)
    mode: Literal["fast", "safe"] = "fast"
    database: SecretStr = SecretStr("")
    zone: ZoneInfo | None = None
    id: UUID | None = None
    limits: dict[str, int] = {}
    cat: Cat = Cat()
    pet: Annotated[Cat | Dog, Field(discriminator="kind")] = Cat()
    region: str = ""
    shouted: Annotated[str, AfterValidator(shout)] = ""
    looked_up: Annotated[str, AfterValidator(look_up)] = ""
    fixed: Annotated[str, AfterValidator(refuse)] = ""
    weak: Annotated[str, AfterValidator(refuse_weak)] = ""
    custom: Annotated[str, AfterValidator(refuse_with_own_type)] = ""
    config: Annotated[str, AfterValidator(refuse_as_config)] = ""

    @field_validator("database")
    @classmethod
    def has_a_port(cls, url):
        return urlsplit(url.get_secret_value()).port

    @field_validator("region")
    @classmethod
    def is_known(cls, region):
        return look_up(region)


@pytest.mark.parametrize(
    ("key", "value", "expected"),
    [
        ("workers", SECRET, "shop/workers: Input should be a valid integer"),
        ("workers", "-5", "shop/workers: Input should be greater than 0"),
        ("mode", SECRET, "shop/mode: Input should be 'fast' or 'safe'"),
        ("database", f"pg://a:{SECRET}/x@db:1", "database: ValueError: Port could not be cast to integer value as ..."),
        ("zone", SECRET, "shop/zone: zoneinfo_str"),
        ("id", SECRET, "shop/id: Input should be a valid UUID, ..."),
        ("limits", f'{{"{SECRET}": "x"}}', "shop/limits/...: Input should be a valid integer"),
        ("limits", f"{{{SECRET}", 'error parsing value for field "limits"'),
        pytest.param("limits", "[" * 400_000, "shop/: a JSON value is nested too deeply", id="deep JSON"),
        ("limits/eu", SECRET, "shop/limits/eu: Input should be a valid integer"),
        ("cat", f'{{"{SECRET}": 1}}', "shop/cat/...: Extra inputs are not permitted"),
        ("cat", f'{{"lives": "{SECRET}"}}', "shop/cat/lives: Input should be a valid integer"),
        ("pet", f'{{"kind": "{SECRET}"}}', "shop/pet: Input tag '...' found using 'kind'"),
        ("region", SECRET, "shop/region: a validator raised KeyError: ..."),
        ("shouted", SECRET, "shop/shouted: ValueError: unknown plan ..., ask sales"),
        ("looked_up", SECRET, "shop/looked_up: a validator raised KeyError: ..."),
        ("fixed", SECRET, "shop/fixed: ValueError: must not be empty"),
        ("weak", SECRET, "shop/weak: ValueError: ... is too weak"),
        ("custom", SECRET, "shop/custom: bad_plan"),
        ("config", SECRET, "shop/config: a validator raised ConfigError: cannot use ..."),
    ],
)  # fmt: skip
def test_refusal_keeps_only_the_text_of_the_code(key, value, expected):
    with pytest.raises(ConfigError) as caught:
        SettingsKeys(Shop, "shop").validated([Entry(f"shop/{key}", value.encode(), 0)])
    assert expected in str(caught.value)
    assert "zq7" not in "".join(traceback.format_exception(caught.value)).lower()
    assert caught.value.__context__ is None and caught.value.__cause__ is None
