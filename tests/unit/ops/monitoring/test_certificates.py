"""What an agent says of its own certificates, and that it takes new ones when they are there."""

import asyncio
import ssl
import time

import pytest

from pyconsul_agent.app.auto_reload import INTERVAL_S, AutoReload
from pyconsul_agent.ops.monitoring.findings.certificates import OwnCertificates
from pyconsul_agent.tls.contexts import AgentTLS, TLSSettings, load_contexts
from tests.support.certificates import DAY, SERVER, Authority
from tests.support.memory_files import MemoryFiles
from tests.support.memory_net import Recorder, run
from tests.unit.app.reload_support import http, make_config
from tests.unit.app.reload_support import run as run_agent

CA = Authority()
SPAN = (-DAY, 100 * DAY)


def own(certificate, *, after=DAY * 0, server_name=""):
    """As an agent with this certificate sees it some time from now."""
    pem, key = certificate
    files = MemoryFiles({"ca": CA.pem, "cert": pem, "key": key})
    settings = TLSSettings(ca_file="ca", cert_file="cert", key_file="key")
    log, tls = Recorder(), AgentTLS(load_contexts(files, settings, settings))
    now_ns = time.time_ns() + int(after.total_seconds() * 1e9)
    return OwnCertificates(tls, log, lambda: now_ns, server_name=server_name), log


@pytest.mark.parametrize(
    ("after", "level", "words"),
    [
        (DAY * 50, None, None),
        (DAY * 80, "warn", "expires soon"),
        (DAY * 101, "error", "has expired"),
        (DAY * -3, "error", "is not valid yet"),
    ],
)
def test_expiry_warning_starts_weeks_ahead(after, level, words):
    certificates, log = own(CA.sign("client", valid=SPAN), after=after)
    certificates.log_findings()
    assert [line[0] for line in log.lines] == ([level] if level else [])
    if words:
        assert words in log.lines[0][1]
        assert log.lines[0][2]["certificate"] == "CN=client"
    if level == "warn":
        assert log.lines[0][2]["days"] == 19


@pytest.mark.parametrize(
    ("lifetime_days", "quiet_day", "warning_day"),
    [
        (1, 0.95, 0.97),
        (7, 6.65, 6.8),
        (8, 7.6, 7.7),
        (9, 6.7, 6.8),
        (28, 20, 22),
        (30, 22.4, 22.6),
        (32, 23.9, 24.1),
        (45, 33.7, 33.8),
        (90, 67.4, 67.6),
        (112, 83.9, 84.1),
        (365, 336.9, 337.1),
    ],
)
def test_warning_period_suits_the_lifetime(lifetime_days, quiet_day, warning_day):
    certificate = CA.sign("client", valid=(DAY * 0, DAY * lifetime_days))
    for day, expected in ((quiet_day, []), (warning_day, ["this agent's certificate expires soon"])):
        certificates, _ = own(certificate, after=DAY * day)
        assert [message for _, message, _ in certificates.findings()] == expected


def test_expiry_warning_repeats_daily():
    certificates, log = own(CA.sign("client", valid=SPAN), after=DAY * 80)

    async def main():
        task = asyncio.ensure_future(certificates.run())
        await asyncio.sleep(2.5 * 86400)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    run(main())
    assert len(log.lines) == 3


def test_expiry_metric_reports_remaining_time():
    certificates, _ = own(CA.sign("client", valid=SPAN), after=DAY * 99)
    [(name, value, labels)] = certificates.gauges()
    assert (name, labels) == ("agent.tls.cert.expiry", {})
    assert 86_000 < value <= 86_400
    assert list(OwnCertificates(AgentTLS(), Recorder(), lambda: 0, server_name="").gauges()) == []


@pytest.mark.parametrize(
    ("names", "usages", "words"),
    [
        ([SERVER, "localhost"], ("server", "client"), None),
        (["*.dc1.consul"], ("server", "client"), None),
        (["server1.example"], ("server", "client"), "lacks the name"),
        ([SERVER], ("server",), "must be valid for both server and client"),
    ],
)
def test_server_warns_about_unacceptable_certificate(names, usages, words):
    certificates, log = own(CA.sign(*names, usages=usages, valid=SPAN), server_name=SERVER)
    certificates.log_findings()
    assert [words in line[1] for line in log.lines] == ([True] if words else [])


# --- taking new ones ------------------------------------------------------------------------------------------------


def test_reload_is_triggered_after_files_settle():
    file_state, reload_times = ["a"], []

    async def look():
        return file_state[0]

    async def main():
        loop = asyncio.get_running_loop()
        task = asyncio.ensure_future(AutoReload(look, lambda: reload_times.append(loop.time())).run())
        await asyncio.sleep(INTERVAL_S * 3.5)
        assert reload_times == []
        file_state[0] = "half"
        await asyncio.sleep(INTERVAL_S)
        file_state[0] = "whole"
        await asyncio.sleep(INTERVAL_S * 5)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    run(main())
    assert len(reload_times) == 1
    assert reload_times[0] == pytest.approx(INTERVAL_S * 6, abs=0.1)


PAIR, NEW, OTHER = (CA.sign(name) for name in ("client", "renewed", "other"))
TLS = {"ca_file": "/etc/ca.pem", "cert_file": "/etc/cert.pem", "key_file": "/etc/key.pem", "ports": {"https": 8501}}


def install(harness, certificate, key):
    harness.env.files.write_atomic("/etc/cert.pem", certificate.encode())
    harness.env.files.write_atomic("/etc/key.pem", key.encode())


def shown(harness):
    """The certificate of new connections."""
    return ssl.DER_cert_to_PEM_cert(harness.agent._tls.now.https_certificate)


def with_tls(**changes):
    """A scenario that begins without TLS, since its files are not there yet, and reloads with it."""

    def decorate(scenario):
        async def whole(harness):
            harness.env.files.write_atomic("/etc/ca.pem", CA.pem.encode())
            install(harness, *PAIR)
            harness.write(make_config(**{**TLS, **changes}))
            await harness.agent.reload()
            assert shown(harness) == PAIR[0]
            await scenario(harness)

        def run_test():
            run_agent(whole, make_config(**changes))

        run_test.__name__ = scenario.__name__
        return run_test

    return decorate


@with_tls()
async def test_reload_applies_new_files_and_rejects_mismatched_pair(it):
    """Consul 1.10 has lost all services by the time it finds out."""
    install(it, *NEW)
    assert shown(it) == PAIR[0]
    assert (await http(it.env, "PUT", "/v1/agent/reload"))[0] == 200
    assert shown(it) == NEW[0]
    install(it, OTHER[0], NEW[1])
    it.write(make_config(**TLS, services=[], checks=[], log_level="DEBUG"))
    status, _, body = await http(it.env, "PUT", "/v1/agent/reload")
    assert status == 500
    assert body.startswith(b"Failed reloading tls configuration: Failed to load cert/key pair: ")
    assert shown(it) == NEW[0]
    assert sorted(it.agent.state.live_services()) == ["old", "web"]


@with_tls(auto_reload_config=True)
async def test_changed_files_are_reloaded_automatically(it):
    install(it, *NEW)
    await asyncio.sleep(3 * INTERVAL_S)
    assert shown(it) == NEW[0]
    install(it, OTHER[0], NEW[1])
    await asyncio.sleep(3 * INTERVAL_S)
    assert shown(it) == NEW[0]
    it.write(make_config(**TLS, auto_reload_config=True, services=[{"name": "fresh"}]))
    install(it, *OTHER)
    await asyncio.sleep(3 * INTERVAL_S)
    assert shown(it) == OTHER[0]
    assert list(it.agent.state.live_services()) == ["fresh"]


@with_tls()
async def test_files_are_not_reloaded_without_auto_reload(it):
    install(it, *NEW)
    await asyncio.sleep(60)
    assert shown(it) == PAIR[0]
