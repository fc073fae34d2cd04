"""Which keys an enrolled server accepts on its ports, and as the signer of a certificate request."""

from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from pyconsul_agent.ops.cluster.enrollment.machine import certificates
from pyconsul_agent.ops.cluster.enrollment.machine.peers import PRUNE_THRESHOLD_MIN, PeerAuthorizer
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.enrollment import CLIENT, EPHEMERAL, SERVER, Trust
from pyconsul_agent.tls import issuing

NOW = 1_800_000_000
KEY = issuing.make_key()
FINGERPRINT = certificates.fingerprint(KEY.public_key())
TRUST = Trust(datacenter="dc1", domain="consul", begins=NOW, authorities=(certificates.make_authority(NOW, NOW),))


def connection_with(der):
    """Return a stream writer whose peer has presented this certificate."""
    transport = Mock()
    transport.get_extra_info.return_value.getpeercert.return_value = der
    transport.is_closing.return_value = False
    return Mock(transport=transport)


def client_certificate(*extra_names):
    pem = certificates.sign(TRUST, CLIENT, KEY.public_key(), NOW + 60, extra_names)
    return issuing.load_certificate(pem).public_bytes(Encoding.DER)


def test_malformed_certificate_is_rejected():
    assert not PeerAuthorizer(TRUST).admit(connection_with(b"not a certificate"))


@pytest.mark.parametrize("is_enrolled", [True, False])
def test_ephemeral_machine_may_use_https_only_while_it_is_enrolled(is_enrolled):
    authorizer = PeerAuthorizer(TRUST)
    authorizer.is_enrolled = lambda fingerprint: is_enrolled
    connection = connection_with(client_certificate(f"{EPHEMERAL}.dc1.consul"))
    assert authorizer.admit_user(connection.transport) == is_enrolled


@pytest.mark.parametrize(
    ("clients", "removed", "is_admitted"),
    [((FINGERPRINT,), (), True), ((), (), False), ((FINGERPRINT,), (FINGERPRINT,), False)],
    ids=["enrolled", "unknown", "removed"],
)
def test_only_enrolled_clients_connect_while_a_removed_server_can_sign(clients, removed, is_admitted):
    authorizer = PeerAuthorizer(replace(TRUST, removal=SERVER, removed=removed))
    authorizer.is_client = lambda fingerprint: fingerprint in clients
    assert authorizer.admit(connection_with(client_certificate())) == is_admitted


def test_removal_closes_connections_that_were_open_during_pruning():
    authorizer = PeerAuthorizer(TRUST)
    der = client_certificate()
    closed, *still_open = (connection_with(der) for _ in range(PRUNE_THRESHOLD_MIN + 1))
    closed.transport.is_closing.return_value = True
    for connection in (closed, *still_open):
        assert authorizer.admit(connection)
    authorizer.set_trust(replace(TRUST, removed=(FINGERPRINT,)))
    assert all(connection.transport.abort.called for connection in still_open)
    assert not closed.transport.abort.called


def test_certificate_request_with_a_wrong_signature_proves_no_key():
    pem = certificates.create_signing_request(KEY, "server")
    assert certificates.verify_signing_request(pem, "server") == KEY.public_key()
    der = bytearray(x509.load_pem_x509_csr(pem.encode()).public_bytes(Encoding.DER))
    der[-1] ^= 1
    damaged_pem = x509.load_der_x509_csr(bytes(der)).public_bytes(Encoding.PEM).decode()
    with pytest.raises(ValueError, match="is not signed by its key"):
        certificates.verify_signing_request(damaged_pem, "server")
