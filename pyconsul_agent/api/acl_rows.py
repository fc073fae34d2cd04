"""Tokens, policies, roles, auth methods and binding rules as the client returns them."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime, timedelta

from pyconsul_agent.api.rows import Document, go


@dataclass(frozen=True, slots=True)
class Link:
    """A policy or a role that a token or role has."""

    id: str
    name: str


@dataclass(frozen=True, slots=True)
class Token:
    """An ACL token. `secret` is what requests carry; `repr` leaves it out."""

    accessor: str = field(metadata=go("AccessorID"))
    secret: str = field(metadata=go("SecretID"), repr=False)
    description: str
    policies: tuple[Link, ...]
    roles: tuple[Link, ...]
    service_identities: tuple[Document, ...]
    node_identities: tuple[Document, ...]
    templated_policies: tuple[Document, ...]
    local: bool
    auth_method: str
    created: datetime | None = field(metadata=go("CreateTime"))
    expires: datetime | None = field(metadata=go("ExpirationTime"))


@dataclass(frozen=True, slots=True)
class Policy:
    """A policy. In a list of policies `rules` is empty."""

    id: str
    name: str
    description: str
    rules: str
    datacenters: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Role:
    """A role: policies and identities under one name."""

    id: str
    name: str
    description: str
    policies: tuple[Link, ...]
    service_identities: tuple[Document, ...]
    node_identities: tuple[Document, ...]
    templated_policies: tuple[Document, ...]


@dataclass(frozen=True, slots=True)
class AuthMethod:
    """A way to log in. In a list of auth methods `config` is empty; `repr` leaves it out."""

    name: str
    type: str
    display_name: str
    description: str
    max_token_ttl: timedelta
    token_locality: str
    config: Document = field(repr=False)


@dataclass(frozen=True, slots=True)
class BindingRule:
    """A rule that grants permissions to the logins of an auth method."""

    id: str
    auth_method: str
    description: str
    selector: str
    bind_type: str
    bind_name: str
