"""The type numbers of Raft log commands and snapshot records. They are defined only here.

A command is encoded as a one-byte type number followed by its request. The numbers match Consul's. To add a command,
add a member here, a handler in `fsm/apply.py` and, if it introduces a new row type, a record in `fsm/snapshot.py`. Its
names for metrics and `snapshot inspect` go in `telemetry/server_meters.py` and `wire/snapshot_records.py`.
"""

from __future__ import annotations

import enum


class CommandType(enum.IntEnum):
    """The type of a Raft log command or snapshot record."""

    REGISTER = 0
    DEREGISTER = 1
    KVS = 2
    SESSION = 3
    ACL = 4
    """Legacy ACLs from before Consul 1.4."""
    TOMBSTONE = 5
    COORDINATES = 6
    PREPARED_QUERY = 7
    TXN = 8
    AUTOPILOT = 9
    AREA = 10
    """Network areas, a Consul Enterprise feature."""
    ACL_BOOTSTRAP = 11
    INTENTION = 12
    CONNECT_CA = 13
    """A CA command. As a snapshot record, it holds a root certificate."""
    CONNECT_CA_PROVIDER = 14
    """The state of the CA provider. Used only as a snapshot record."""
    CONNECT_CA_CONFIG = 15
    """The CA configuration. Used only as a snapshot record."""
    INDEX = 16
    """Used only as a snapshot record, for a row of the index table."""
    ACL_TOKEN_SET = 17
    ACL_TOKEN_DELETE = 18
    ACL_POLICY_SET = 19
    ACL_POLICY_DELETE = 20
    CONNECT_CA_LEAF = 21
    CONFIG_ENTRY = 22
    ACL_ROLE_SET = 23
    ACL_ROLE_DELETE = 24
    ACL_BINDING_RULE_SET = 25
    ACL_BINDING_RULE_DELETE = 26
    ACL_AUTH_METHOD_SET = 27
    ACL_AUTH_METHOD_DELETE = 28
    CHUNKING = 29
    """Used only as a snapshot record, for the chunks of incomplete large commands."""
    FEDERATION_STATE = 30
    SYSTEM_METADATA = 31
    SERVICE_VIRTUAL_IP = 32
    """A service's virtual IP. This type and the following ones were added after Consul 1.10."""
    FREE_VIRTUAL_IP = 33
    KIND_SERVICE_NAMES = 34
    PEERING_WRITE = 35
    PEERING_DELETE = 36
    PEERING_TERMINATE = 37
    PEERING_TRUST_BUNDLE_WRITE = 38
    PEERING_TRUST_BUNDLE_DELETE = 39
    PEERING_SECRETS_WRITE = 40
    LOG_VERIFIER = 41
    """A checkpoint of Consul's log verifier, which changes nothing."""
    RESOURCE = 42
    UPDATE_VIRTUAL_IP = 43


IGNORE_UNKNOWN = 0x80
"""A bit in a command's first byte that makes servers skip the command if they do not know its type."""

FEATURE_GATES = 45
"""The type of the feature gates that a leader stores unasked since Consul 2.1. They only choose between behaviors of
Consul's own code, and such a leader writes them again, so they are skipped."""
