"""What the agent's unit inherits from Consul's. tests/integration/test_from_consul.py has the real systemd."""

import pytest

from pyconsul_agent.cli import systemd
from pyconsul_agent.cli.commands.install_from_consul import access_advice
from pyconsul_agent.cli.commands.install_switch import missing_voters_obstacle
from pyconsul_agent.cli.consul_unit import inherited_settings
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.config.options import Options, Ports
from tests.unit.cli.systemd_support import PROGRAM, command, fake_system

UNIT_TEXT = """# /etc/systemd/system/consul.service
[Unit]
Description=Consul
RequiresMountsFor=/opt/consul
[Service]
User = consul
ExecStartPre=/bin/mkdir -p /run/consul
ExecStart=/usr/bin/consul agent \\
# a comment inside of a continued line
    -config-dir=/etc/consul.d
ExecStop=/usr/bin/consul leave
Restart=always
DynamicUser=no
[Install]
WantedBy=multi-user.target

# /etc/systemd/system/consul.service.d/proxy.conf
[Service]
Environment="A=b c" \\
    D=e
"""


def test_everything_but_the_start_and_the_stop_is_inherited():
    assert inherited_settings(UNIT_TEXT) == {
        "[Unit]": ["RequiresMountsFor=/opt/consul"],
        "[Service]": ["ExecStartPre=/bin/mkdir -p /run/consul", "DynamicUser=no", 'Environment="A=b c"  D=e'],
    }


@pytest.mark.parametrize("line", ["DynamicUser=yes", "RootDirectory=/srv", "LoadCredentialEncrypted=token"])
def test_setting_that_cannot_move_is_refused_by_name(line):
    with pytest.raises(Failure, match=line.partition("=")[0]):
        inherited_settings(f"{UNIT_TEXT}{line}\n")


def test_later_install_keeps_the_flags_of_consul(tmp_path, monkeypatch):
    fake_system(tmp_path, monkeypatch)
    assert command("install", "-bind=10.0.0.9", "-node=old")[0] == 0
    standard_flags = systemd.installed_unit().flags[:2]
    inherited_flags = ("-bind=10.0.0.9", "-encrypt=cg8StVXbQJ0gPvMd9o7yrg==")
    systemd.UNIT_FILE.write_text(systemd.Unit((PROGRAM,), (*inherited_flags, *standard_flags, "-node=old")).text())
    systemd.CONSUL_DROP_IN.touch()
    assert command("install", "-node=new")[0] == 0
    assert systemd.installed_unit().flags == (*inherited_flags, *standard_flags, "-node=new")


def test_new_installation_does_not_inherit_the_settings_of_an_earlier_switch(tmp_path, monkeypatch):
    fake_system(tmp_path, monkeypatch)
    systemd.CONSUL_DROP_IN.touch()
    code, _, err = command("install", "-bind=10.0.0.9")
    assert code == 1 and "install -remove" in err
    assert not systemd.UNIT_FILE.exists()


def test_dry_run_of_the_removal_says_that_consul_gets_its_unit_back(tmp_path, monkeypatch):
    fake_system(tmp_path, monkeypatch)
    assert command("install", "-bind=10.0.0.9")[0] == 0
    systemd.CONSUL_DROP_IN.touch()
    code, out, _ = command("install", "-remove", "-dry-run")
    assert code == 0 and "give Consul its unit" in out
    assert systemd.UNIT_FILE.exists() and systemd.CONSUL_DROP_IN.exists()


def test_advice_names_the_address_if_the_agent_serves_only_https():
    assert "CONSUL_HTTP_ADDR" in access_advice(Options(ports=Ports(http=-1, https=8501)))
    assert "CONSUL_HTTP_ADDR" not in access_advice(Options())


@pytest.mark.parametrize(
    ("voters", "expected_count", "is_refused"),
    [(2, 3, True), (2, 2, False), (1, 0, False), (3, 3, False), (4, 5, False)],
)
def test_cluster_that_has_lost_a_voter_does_not_count_as_a_small_one(voters, expected_count, is_refused):
    servers = [{"Voter": True}] * voters + [{"Voter": False}]
    assert bool(missing_voters_obstacle(servers, expected_count)) == is_refused


@pytest.mark.parametrize("words", [("-from-consul", "-server"), ("-from-consul", "-remove"), ("-force",)])
def test_flags_that_would_be_ignored_are_refused(tmp_path, monkeypatch, words):
    fake_system(tmp_path, monkeypatch)
    code, _, err = command("install", *words)
    assert code == 1 and "-from-consul" in err
