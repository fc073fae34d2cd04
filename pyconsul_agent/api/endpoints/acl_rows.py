"""Tokens, policies, roles, auth methods and binding rules as the client returns them."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime, timedelta

from pyconsul_agent.api.rows import Document, json_key


@dataclass(frozen=True, slots=True)
class Link:
    """A reference to a policy or role that is attached to a token or role."""

    id: str
    name: str


@dataclass(frozen=True, slots=True)
class Token:
    """An ACL token. `secret` is the value sent with requests, and is omitted from `repr`."""

    accessor: str = field(metadata=json_key("AccessorID"))
    secret: str = field(metadata=json_key("SecretID"), repr=False)
    description: str
    policies: tuple[Link, ...]
    roles: tuple[Link, ...]
    service_identities: tuple[Document, ...]
    node_identities: tuple[Document, ...]
    templated_policies: tuple[Document, ...]
    local: bool
    auth_method: str
    created: datetime | None = field(metadata=json_key("CreateTime"))
    expires: datetime | None = field(metadata=json_key("ExpirationTime"))


@dataclass(frozen=True, slots=True)
class Policy:
    """An ACL policy. `rules` is empty in the results of a list call."""

    id: str
    name: str
    description: str
    rules: str
    datacenters: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Role:
    """An ACL role: a named set of policies and identities."""

    id: str
    name: str
    description: str
    policies: tuple[Link, ...]
    service_identities: tuple[Document, ...]
    node_identities: tuple[Document, ...]
    templated_policies: tuple[Document, ...]


@dataclass(frozen=True, slots=True)
class AuthMethod:
    """An ACL auth method. `config` is empty in the results of a list call, and is omitted from `repr`."""

    name: str
    type: str
    display_name: str
    description: str
    max_token_ttl: timedelta
    token_locality: str
    config: Document = field(repr=False)


@dataclass(frozen=True, slots=True)
class BindingRule:
    """A rule that grants permissions to clients that log in through an auth method."""

    id: str
    auth_method: str
    description: str
    selector: str
    bind_type: str
    bind_name: str
