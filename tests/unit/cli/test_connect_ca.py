"""`connect ca set-config` says when it rotates the root."""

import json

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from pyconsul_agent import sync
from tests.support.certificates import Authority, p256_key
from tests.unit.cli.commands_support import run_command
from tests.unit.cli.versioned_support import consul

UPDATED = "Configuration updated!\n"


def set_config(directory, **settings):
    path = directory / "ca.json"
    path.write_text(json.dumps({"Provider": "consul", "Config": settings}))
    return ["connect", "ca", "set-config", f"-config-file={path}"]


def test_only_a_rotation_is_reported(tmp_path):
    with sync.Agent(connect={"enabled": True}) as agent:
        assert consul(str(agent.http), *set_config(tmp_path, LeafCertTTL="24h")) == (0, UPDATED, "")
        for settings in ({"PrivateKeyType": "ec", "PrivateKeyBits": 384}, {"PrivateKeyType": "ec"}):
            code, out, err = consul(str(agent.http), *set_config(tmp_path, **settings))
            assert (code, out) == (0, UPDATED)
            assert "rotated the CA's root" in err
            assert agent.send("GET", "/v1/connect/ca/roots").json()["ActiveRootID"] in err
            assert consul(str(agent.http), *set_config(tmp_path, LeafCertTTL="12h")) == (0, UPDATED, "")


def test_own_key_and_root_stay_until_a_request_names_another_key(tmp_path):
    own = Authority("Own CA", make_key=p256_key)
    key = own.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
    with sync.Agent(connect={"enabled": True}) as agent:

        def is_own_after(**settings):
            assert consul(str(agent.http), *set_config(tmp_path, **settings))[0] == 0
            roots = agent.send("GET", "/v1/connect/ca/roots").json()["Roots"]
            return next(root["RootCert"] for root in roots if root["Active"]) == own.pem

        for replacement in ({"PrivateKey": ""}, {"PrivateKeyBits": 384}):
            assert is_own_after(PrivateKey=key, RootCert=own.pem)
            assert is_own_after(LeafCertTTL="24h")
            assert is_own_after(PrivateKeyType="ec", PrivateKeyBits=256)
            assert not is_own_after(**replacement)


@pytest.mark.parametrize("readable_count", [0, 1])
def test_update_succeeds_if_roots_cannot_be_read(tmp_path, readable_count):
    roots = iter([(200, {"ActiveRootID": "aa"})] * readable_count)

    def answer(method, *_):
        return next(roots, (403, b"Permission denied")) if method == "GET" else (200, None)

    code, out, err, _ = run_command(set_config(tmp_path), answer)
    assert (code, out) == (0, UPDATED)
    assert "cannot tell whether" in err and "Permission denied" in err
