"""Recognizes keys that hold runtime state rather than settings. Performs no I/O.

Writing an earlier value to such a key breaks its owner, so `export`, `apply` and the rollback of a tree leave it alone.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from typing import NamedTuple

from pyconsul_agent.primitives.patterns import pattern
from pyconsul_agent.structs.health import EXTERNAL_CHECKS_PREFIX

LOCK_FLAG_VALUES = (0x2DDCCBC058A50C18, 0xE0F69A2BAA414DE0)
"""The flags with which Consul's client libraries mark the keys of locks and semaphores."""
AGENT_PREFIXES = (EXTERNAL_CHECKS_PREFIX.decode(), "_rexec/")

_VAULT_UNIQUE_KEYS = ("core/keyring", "core/seal-config")
_VAULT_OTHER_KEYS = ("core/master", "core/mounts", "core/auth", "core/audit", "core/lock", "core/cluster/local/info")
_VAULT_DIRECTORIES = ("core/", "sys/", "logical/", "auth/", "audit/", "namespaces/")
_PATRONI_OTHER_KEYS = ("config", "leader", "status", "history", "optime/leader", "sync", "failover")
_POSTGRES_SYSTEM_ID = pattern(r"[0-9]{15,20}")
_TERRAFORM_PART = pattern(r"(.+)/(?:tfstate\.[0-9a-f]{32}/[0-9]+|\.lockinfo)")
_GZIP_MAGIC = b"\x1f\x8b"
_GZIP_HEAD_BYTES = 4096

Lookup = Callable[[str], bytes | None]
"""Returns the value of a key, or None if there is no such key."""


def runtime_state_reason(key: str, flags: int, *, is_held: bool = False, expires: bool = False) -> str | None:
    """Return why a single key is runtime state, or None if nothing about the key itself says so."""
    if is_held or flags in LOCK_FLAG_VALUES:
        return "the key is a lock"
    if expires:
        return "the key has an expiry"
    if key.startswith(AGENT_PREFIXES):
        return "the key is managed by agents"
    return None


class ProgramState(NamedTuple):
    """The place where a program keeps its state. `root` is a prefix that ends with a slash, or Terraform's key."""

    root: str
    program: str

    @property
    def reason(self) -> str:
        """The explanation for leaving this state alone."""
        return f"{self.program} keeps its state there"

    def is_named_by(self, prefix: str) -> bool:
        """Return whether a prefix selects this state on purpose, instead of just including it."""
        return f"{prefix}/".startswith(f"{self.root.removesuffix('/')}/")


class ProgramFinder:
    """Finds the state of Vault, Patroni and Terraform by the keys that they always write, under any path.

    Each lookup is one source of evidence, such as the cluster, a directory of files or the journal.
    """

    def __init__(self, *lookups: Lookup) -> None:
        self._lookups = lookups
        self._program_by_directory: dict[str, str | None] = {}
        """The result for each directory that was checked."""

    def state_of(self, key: str) -> ProgramState | None:
        """Return the program state that a key belongs to, if any."""
        if key.startswith(_VAULT_DIRECTORIES) and self._is_vault(""):  # Vault with the path "/"
            return ProgramState(key[: key.index("/") + 1], "Vault")
        end = 0
        while end := key.find("/", end) + 1:
            if program := self._program_in(key[:end]):
                return ProgramState(key[:end], program)
        if part := _TERRAFORM_PART.fullmatch(key):
            return ProgramState(part[1], "Terraform")
        if any(map(_is_terraform_state, self._look_up_values(key))):
            return ProgramState(key, "Terraform")
        return None

    def _look_up_values(self, key: str) -> list[bytes]:
        return [value for lookup in self._lookups if (value := lookup(key)) is not None]

    def _count(self, directory: str, names: tuple[str, ...]) -> int:
        return sum(bool(self._look_up_values(directory + name)) for name in names)

    def _program_in(self, directory: str) -> str | None:
        if directory not in self._program_by_directory:
            program = None
            if self._is_vault(directory):
                program = "Vault"
            elif self._is_patroni(directory):
                program = "Patroni"
            self._program_by_directory[directory] = program
        return self._program_by_directory[directory]

    def _is_vault(self, directory: str) -> bool:
        unique_count = self._count(directory, _VAULT_UNIQUE_KEYS)
        return unique_count > 0 and unique_count + self._count(directory, _VAULT_OTHER_KEYS) > 1

    def _is_patroni(self, directory: str) -> bool:
        # The key `initialize` holds PostgreSQL's system identifier, and is empty while the first node bootstraps.
        values = self._look_up_values(f"{directory}initialize")
        if any(_POSTGRES_SYSTEM_ID.fullmatch(value[:32].decode("latin-1")) for value in values):
            return True
        return bool(values) and self._count(directory, _PATRONI_OTHER_KEYS) > 1


def _is_terraform_state(value: bytes) -> bool:
    """Return whether a value is a Terraform state, possibly compressed, or the list of a large state's chunks."""
    if value.startswith(_GZIP_MAGIC):
        try:
            value = zlib.decompressobj(wbits=31).decompress(value, _GZIP_HEAD_BYTES)
        except zlib.error:
            return False
    if not value.startswith(b"{"):
        return False
    return (b'"lineage"' in value and b'"serial"' in value) or (b'"current-hash"' in value and b'"chunks"' in value)
