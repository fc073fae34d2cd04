"""The way by hand works as it is printed, with the renewal of certificates and the replacement of the CA."""

import socket
import ssl

import pytest

from conformance.stack.by_hand import machine_role, set_up
from conformance.stack.recipes import Recipe, complete_recipe
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

HTTP2_OPENING = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
SETTINGS_FRAME = 4


def give_tokens(page, operator, machine):
    page.run("-node-identity", operator, {"$NODE": machine.name})
    page.run("set-agent-token", machine, {"$NODE": machine.name})


def is_written_through(machine):
    """Over HTTPS, with the present files of the command line."""
    return machine.run(". tls/cli/env; pyconsul kv put -token-file management.token by-hand yes")


def shows_its_file(machine):
    """Whether HTTPS has the certificate that is installed."""
    context = ssl.create_default_context(cafile=machine.path("tls/cli/ca.pem"))
    context.load_cert_chain(machine.path("tls/cli/cert.pem"), machine.path("tls/cli/key.pem"))
    with machine.inside(), context.wrap_socket(socket.socket(), server_hostname="localhost") as tls_socket:
        tls_socket.settimeout(20)
        tls_socket.connect(("127.0.0.1", 8501))
        certificate = tls_socket.getpeercert(binary_form=True)
    return certificate == ssl.PEM_cert_to_DER_cert(machine.path("/etc/pyconsul.d/cert.pem").read_text())


def hand_out(tls, machines):
    """One by one. The client is restarted before its turn, so that its earlier files meet the servers' later ones."""
    for machine in machines:
        tls.run("systemctl reload", machine, {"$ROLE": machine_role(machine)})
        wait_for(lambda machine=machine: shows_its_file(machine), f"{machine} has reloaded")
        if machine is machines[-2]:
            machines[-1].run("systemctl restart pyconsul")
            wait_for(lambda: machines[-1].run("pyconsul kv put -token-file management.token a b"), "the client is back")
    assert all(is_written_through(machine) for machine in machines)


def test_documented_manual_setup_and_secret_rotation_leave_cluster_working(lan):
    desk = lan.add("desk", "10.0.0.100")
    with complete_recipe("by-hand") as page:
        page.run("quickstart", desk)
        machines = [set_up(page, lan.add(f"s{number}", f"10.0.0.{number}")) for number in (1, 2, 3)]
        machines.append(set_up(page, lan.add("c1", "10.0.0.11")))
        first, client = machines[0], machines[-1]
        wait_for(lambda: first.call("GET /v1/status/leader").json(), "a leader")
        page.run("acl bootstrap", first)
        for machine in machines:
            give_tokens(page, first, machine)
        wait_for(lambda: "all is well" in page.run("troubleshoot", client), "nothing is found", every_s=1)
        with client.inside(), socket.create_connection(("127.0.0.1", 8502), 20) as envoy:
            envoy.sendall(HTTP2_OPENING)
            assert envoy.recv(4, socket.MSG_WAITALL)[3:] == bytes([SETTINGS_FRAME]), "Envoy needs no certificate"

        restart, on_call = Recipe("operations", "Rolling restart"), {"/var/lib/pyconsul/admin.token": "on-call.token"}
        restart.run("list-peers", first, on_call)
        restart.run("systemctl restart", first)

        old = desk.path("tls/ca/ca.pem").read_text()
        with complete_recipe("tls") as tls:
            for words in ("-renew", "-out tls-new", "tls-new/$kind/cert.pem", "rm -r tls-new"):
                tls.run(words, desk)
                hand_out(tls, machines)
            assert all(old not in machine.path("/etc/pyconsul.d/ca.pem").read_text() for machine in machines)
            tls.run("-renew", desk)

        page.run("keyring", first)
        for machine in machines:
            page.run("$ROLE/gossip.hcl", machine, {"$ROLE": machine_role(machine)})
        new_machine = set_up(page, lan.add("c2", "10.0.0.12"))
        wait_for(lambda: is_written_through(new_machine), "a new machine joins with the folder's key and certificate")
        give_tokens(page, first, new_machine)
    first.until_status_passes("-token-file management.token")
