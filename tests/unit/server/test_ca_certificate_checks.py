"""The certificates that the Connect CA refuses to sign with, and the key pairs that it refuses to store."""

from datetime import UTC, datetime

import pytest

from pyconsul_agent.errors import RPCError
from pyconsul_agent.server.ca.certificates import check_intermediate, is_issued_under
from pyconsul_agent.server.ca.key_pair import check_key_pair
from pyconsul_agent.structs.connect_ca import CARoot
from pyconsul_agent.tls import issuing

NOW = 1_800_000_000
DAY_S = 86_400
ROOT_KEY, INTERMEDIATE_KEY, OTHER_KEY = (issuing.make_key() for _ in range(3))


def ca_template(name, key, *, from_day=-10, to_day=10, **fields):
    not_before = datetime.fromtimestamp(NOW + from_day * DAY_S, UTC)
    not_after = datetime.fromtimestamp(NOW + to_day * DAY_S, UTC)
    return issuing.CertificateTemplate(
        serial=1,
        subject=issuing.common_name(name),
        public_key=key.public_key(),
        validity=(not_before, not_after),
        ca=True,
        **fields,
    )


def make_root(**fields):
    return CARoot(root_cert=issuing.issue(ca_template("root", ROOT_KEY, **fields), ROOT_KEY))


def make_intermediate(root, signer=ROOT_KEY, **fields):
    template = ca_template("intermediate", INTERMEDIATE_KEY, **fields)
    return issuing.issue(template, signer, issuing.load_certificate(root.root_cert))


def test_intermediate_must_be_signed_by_the_roots_key():
    root = make_root()
    genuine = make_intermediate(root)
    check_intermediate(genuine, root, NOW)
    assert is_issued_under(genuine, root)

    signed_by_other_key = make_intermediate(root, OTHER_KEY)
    with pytest.raises(ValueError, match="not signed by the active root"):
        check_intermediate(signed_by_other_key, root, NOW)
    assert not is_issued_under(signed_by_other_key, root)


@pytest.mark.parametrize(("validity", "problem"), [({"to_day": 0}, "has expired"), ({"from_day": 1}, "not valid yet")])
def test_intermediate_must_be_valid_now(validity, problem):
    root = make_root()
    with pytest.raises(ValueError, match=problem):
        check_intermediate(make_intermediate(root, **validity), root, NOW)


def test_root_with_path_length_zero_cannot_have_an_intermediate():
    root = make_root(path_length=0)
    with pytest.raises(ValueError, match="path length of 0"):
        check_intermediate(make_intermediate(root), root, NOW)


def test_inline_certificate_must_match_its_key():
    certificate = make_root().root_cert
    check_key_pair(certificate, issuing.key_pem(ROOT_KEY))
    with pytest.raises(RPCError, match="private key does not match public key"):
        check_key_pair(certificate, issuing.key_pem(OTHER_KEY))


def test_inline_certificate_with_a_short_rsa_key_is_refused():
    key = issuing.make_key("rsa", 1024)
    certificate = issuing.issue(ca_template("short", key), key)
    with pytest.raises(RPCError, match="at least 2048 bits"):
        check_key_pair(certificate, issuing.key_pem(key))
