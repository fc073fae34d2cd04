"""Services of containers: what their labels mean, and how they come and go with an engine's containers."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from pyconsul_agent.acl.own_tokens import OwnTokens
from pyconsul_agent.acl.resolved import UnrestrictedResolver
from pyconsul_agent.agent.containers.description import container_services
from pyconsul_agent.agent.containers.registration import ContainerRegistrar
from pyconsul_agent.agent.outgoing.docker_engine import DockerEngine
from pyconsul_agent.agent.services.registry import NotTTL
from pyconsul_agent.app.factories import make_container_registrar
from pyconsul_agent.config.options import Options, Resolved
from pyconsul_agent.env.real import real_env
from pyconsul_agent.errors import NetError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.catalog import NodeService
from tests.support.checks import make_client
from tests.support.docker_engine import container, fake_engine
from tests.support.loops import run_async
from tests.support.raft_cluster import Recorder
from tests.support.waiting import eventually


def derive_services(mode="published", **options):
    return container_services(container("web.0", **options), mode, node="n1", address="10.0.0.1")


def brief(found):
    return [
        (registration.service.id, registration.service.service, registration.service.address, registration.service.port)
        for registration in found
    ]


def test_published_port_becomes_service():
    (registration,) = derive_services(ports={"80/tcp": 8000, "9000/tcp": None})
    assert brief([registration]) == [("n1:web.0:80", "web", "", 8000)]
    assert registration.service.meta == {"external-source": "docker", "container": "web.0"}
    assert registration.service.tags == ()
    assert registration.checks == ()


def test_internal_mode_uses_container_ports():
    assert brief(derive_services("internal", ports={"80/tcp": 8000, "53/udp": None})) == [
        ("n1:web.0:53:udp", "web-53", "172.17.0.9", 53),
        ("n1:web.0:80", "web-80", "172.17.0.9", 80),
    ]


def test_host_network_container_uses_declared_ports():
    assert brief(derive_services(ports={"80/tcp": 80}, network="host")) == [("n1:web.0:80", "web", "", 80)]


def test_labels_override_environment():
    registrations = derive_services(
        ports={"80/tcp": 8000, "443/tcp": 4443, "22/tcp": 2222},
        environ={"SERVICE_NAME": "other", "SERVICE_REGION": "us1"},
        labels={
            "SERVICE_REGION": "us2",
            "SERVICE_NAME": "shop", "SERVICE_443_NAME": "shop-tls", "SERVICE_443_ID": "tls.1",
            "SERVICE_TAGS": r"www,a\,b", "SERVICE_22_IGNORE": "true",
        },
    )  # fmt: skip
    assert brief(registrations) == [("tls.1", "shop-tls", "", 4443), ("n1:web.0:80", "shop-80", "", 8000)]
    assert registrations[0].service.tags == ("www", "a,b")
    assert registrations[0].service.meta["region"] == "us2"


def test_variables_describe_the_service_but_never_become_metadata():
    environ = {"SERVICE_80_NAME": "shop", "SERVICE_TAGS": "www", "SERVICE_ID": "shop.1", "SERVICE_CHECK_TCP": "true"}
    environ |= {"SERVICE_SALT": "pepper", "SERVICE_80_HOOK": "https://hooks.example/a", "NAME": "other"}
    (found,) = derive_services(ports={"80/tcp": 8000}, environ=environ, labels={"SERVICE_TEAM": "blue"})
    assert (found.service.id, found.service.service, found.service.tags) == ("shop.1", "shop", ("www",))
    assert found.checks[0].tcp == "10.0.0.1:8000"
    assert found.service.meta == {"team": "blue", "external-source": "docker", "container": "web.0"}


def test_udp_port_gets_one_udp_tag():
    for tags in ("eu", "eu,udp"):
        udp, tcp = derive_services(ports={"514/udp": 9514, "80/tcp": 8000}, labels={"SERVICE_514_TAGS": tags})
        assert (udp.service.tags, tcp.service.tags) == (("eu", "udp"), ())


def test_unsupported_check_label_fails_unless_another_check_is_defined():
    labels = {"SERVICE_CHECK_CMD": "/ready"}
    with pytest.raises(ValueError, match="SERVICE_CHECK_CMD does not define a supported check"):
        derive_services(ports={"80/tcp": 8000}, labels=labels)
    (registration,) = derive_services(
        ports={"80/tcp": 8000}, labels={**labels, "SERVICE_CHECK_HTTP": "/", "SERVICE_CHECK_TCP": "1"}
    )
    assert registration.ignored == ("SERVICE_CHECK_CMD", "SERVICE_CHECK_TCP")


def test_label_for_unknown_container_port_is_logged(tmp_path):
    async def scenario(engine, registry, log):
        labels = {"SERVICE_8001_CHECK_HTTP": "/", "SERVICE_80_NAME": "shop", "SERVICE_443_NAME": "unpublished"}
        engine.run("shop", ports={"80/tcp": 8001, "443/tcp": None}, labels=labels)
        await until(lambda: "n1:shop:80" in registry.services)
        assert [pairs for _, _, pairs in log.lines] == [{"service": "n1:shop:80", "labels": "SERVICE_8001_CHECK_HTTP"}]

    run_with_registrar(tmp_path, scenario, Registry())


def test_ignored_container_has_no_services():
    assert derive_services(ports={"80/tcp": 8000}, environ={"SERVICE_IGNORE": "yes"}) == []


@pytest.mark.parametrize(
    ("labels", "fields"),
    [
        ({"CHECK_HTTP": "/health", "CHECK_INTERVAL": "15s", "CHECK_TIMEOUT": "1s"},
         {"http": "http://10.0.0.1:8000/health", "interval": duration(15), "timeout": duration(1)}),
        ({"80_CHECK_HTTPS": "x"}, {"http": "https://10.0.0.1:8000/x", "interval": duration(10)}),
        ({"CHECK_GRPC": "true", "CHECK_GRPC_USE_TLS": "true", "CHECK_TLS_SKIP_VERIFY": "true"},
         {"grpc": "10.0.0.1:8000", "grpc_use_tls": True, "tls_skip_verify": True, "interval": duration(10)}),
        ({"CHECK_HTTPS": "/", "CHECK_HTTPS_METHOD": "HEAD", "CHECK_DEREGISTER_AFTER": "10m"},
         {"http": "https://10.0.0.1:8000/", "method": "HEAD", "interval": duration(10),
          "deregister_critical_service_after": duration(600)}),
        ({"CHECK_TCP": "true"}, {"tcp": "10.0.0.1:8000", "interval": duration(10)}),
        ({"CHECK_TTL": "30s", "CHECK_INITIAL_STATUS": "passing"}, {"ttl": duration(30), "status": "passing"}),
        ({"CHECK_SCRIPT": "nc $SERVICE_IP $SERVICE_PORT"},
         {"script_args": ("/bin/sh", "-c", "nc 10.0.0.1 8000"), "interval": duration(10)}),
    ],
)  # fmt: skip
def test_labels_define_checks(labels, fields):
    (registration,) = derive_services(
        ports={"80/tcp": 8000}, labels={f"SERVICE_{name}": text for name, text in labels.items()}
    )
    (check,) = registration.checks
    assert replace(check, **fields) == check
    assert {name for name in ("http", "tcp", "ttl", "script_args") if getattr(check, name)} == fields.keys() & {
        "http", "tcp", "ttl", "script_args"
    }  # fmt: skip


class Registry:
    """What an agent has registered."""

    def __init__(self, **services):
        self.services = services
        self.added = 0
        self.reports = []
        self.state = SimpleNamespace(live_services=lambda: dict(self.services))

    def add_service(self, service, checks, *, token, replace_checks):
        self.token = token
        self.services[service.id] = service
        self.added += 1

    def remove_service(self, name):
        del self.services[name]

    def update_ttl(self, check_id, status, output):
        self.reports.append((check_id, status, output))


until = partial(eventually, timeout_s=60, every_s=0.01)


def make_engine(host):
    return DockerEngine(make_client(real_env()), host)


def run_with_registrar(tmp_path, scenario, registry, **engine_options):
    """Run `scenario(engine, registry, log)` while the containers of a fake engine are followed."""
    log = Recorder()
    path = tmp_path / "docker.sock"

    async def whole():
        async with fake_engine(path, **engine_options) as engine:
            engine.run("web.0", ports={"80/tcp": 8000})
            containers = ContainerRegistrar(
                make_engine(f"unix://{path}"), registry, log, "published", node="n1", address="10.0.0.1"
            )
            task = asyncio.create_task(containers.run())
            try:
                await scenario(engine, registry, log)
            finally:
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)

    run_async(whole())


MANUAL_SERVICE = NodeService(id="mine", service="mine")
STALE = NodeService(id="n1:gone:80", service="gone", meta={"external-source": "docker"})


@pytest.mark.parametrize("version", ["1.24", "1.41", "1.52"])
def test_services_track_container_lifecycle(tmp_path, version):
    async def scenario(engine, registry, log):
        await until(lambda: registry.services.keys() == {"mine", "n1:web.0:80"})
        engine.run("db", image="postgres", ports={"5432/tcp": 5432})
        await until(lambda: "n1:db:5432" in registry.services)
        assert registry.added == 2  # what has not changed is left alone
        engine.end("web.0")
        await until(lambda: registry.services.keys() == {"mine", "n1:db:5432"})

    run_with_registrar(tmp_path, scenario, Registry(**{"mine": MANUAL_SERVICE, STALE.id: STALE}), version=version)


@pytest.mark.gate
def test_services_survive_engine_outage_and_resync(tmp_path):
    async def scenario(engine, registry, log):
        await until(lambda: registry.services)
        await engine.stop()
        await until(lambda: any("cannot list containers" in str(line) or "closed its event stream" in str(line)
                                for line in log.lines))  # fmt: skip
        assert registry.services.keys() == {"n1:web.0:80"}
        del engine.running["id-web.0"]
        await engine.start()
        await until(lambda: not registry.services)

    run_with_registrar(tmp_path, scenario, Registry())


def test_unavailable_engine_at_startup_clears_old_services(tmp_path):
    async def whole():
        registry, log = Registry(**{"mine": MANUAL_SERVICE, STALE.id: STALE}), Recorder()
        engine = make_engine(f"unix://{tmp_path}/none.sock")
        task = asyncio.create_task(ContainerRegistrar(engine, registry, log, "published", node="n", address="a").run())
        await until(lambda: registry.services.keys() == {"mine"})
        assert "unchanged" not in str(log.lines)
        assert [pairs for _, message, pairs in log.lines if message.startswith("removed")] == [{"services": 1}]
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    run_async(whole())


def test_token_change_reregisters_containers(tmp_path):
    async def whole():
        registry, tokens = Registry(), iter("aab")
        async with fake_engine(tmp_path / "docker.sock") as engine:
            engine.run("web", ports={"80/tcp": 8000})
            containers = ContainerRegistrar(
                make_engine(f"unix://{engine.path}"), registry, Recorder(), "published",
                node="n1", address="10.0.0.1", token=lambda: next(tokens),
            )  # fmt: skip
            for expected in ((1, "a"), (1, "a"), (2, "b")):
                await containers.sync_services()
                assert (registry.added, registry.token) == expected

    run_async(whole())


def test_invalid_label_is_logged_and_other_containers_still_register(tmp_path):
    async def scenario(engine, registry, log):
        engine.run("bad", ports={"81/tcp": 81}, labels={"SERVICE_CHECK_TTL": "soon"})
        await until(lambda: any("/bad: SERVICE_CHECK_TTL: time: invalid duration" in str(line) for line in log.lines))
        assert registry.services.keys() == {"n1:web.0:80"}

    run_with_registrar(tmp_path, scenario, Registry())


@pytest.mark.parametrize(
    ("host", "text"),
    [
        ("unix:///none.sock", "Docker engine at unix:///none.sock: no such file or directory"),
        ("ssh://x", "unable to parse docker host `ssh://x`"),
        ("tcp://x", "unable to parse docker host `tcp://x`"),
    ],
)
def test_unreachable_or_invalid_docker_host_raises_net_error(host, text):
    with pytest.raises(NetError) as exc_info:
        run_async(make_engine(host).get("/containers/json"))
    assert str(exc_info.value) == text


def test_container_registration_is_off_by_default():
    env = real_env()
    assert make_container_registrar(Options(), env, Registry(), OwnTokens(), UnrestrictedResolver(), Recorder()) is None
    enabled_options = Options(register_containers="internal", node_name="n", resolved=Resolved(advertise="10.0.0.1"))
    assert (
        make_container_registrar(enabled_options, env, Registry(), OwnTokens(), UnrestrictedResolver(), Recorder())
        is not None
    )


def test_disconnected_container_is_deregistered(tmp_path):
    async def scenario(engine, registry, log):
        await until(lambda: registry.services)
        engine.disconnect("web.0")
        await until(lambda: not registry.services)

    run_with_registrar(tmp_path, scenario, Registry())


def test_bound_address_is_used_for_service_and_check():
    inspection = container("web", ports={"80/tcp": 8000}, labels={"SERVICE_CHECK_TCP": "true"})
    inspection["NetworkSettings"]["Ports"]["80/tcp"][0]["HostIp"] = "10.7.0.1"
    (registration,) = container_services(inspection, "published", node="n1", address="10.0.0.1")
    assert (registration.service.address, registration.checks[0].tcp) == ("10.7.0.1", "10.7.0.1:8000")


@pytest.mark.parametrize(
    ("labels", "text"),
    [({"SERVICE_a.b": "c"}, "Key contains invalid characters"), ({"SERVICE_ID": "x"}, "x: several ports")],
)
def test_container_with_invalid_labels_is_logged_and_not_registered(tmp_path, labels, text):
    async def scenario(engine, registry, log):
        engine.run("bad", ports={"81/tcp": 81, "82/tcp": 82}, labels=labels)
        await until(lambda: any(text in str(line) for line in log.lines))
        assert "n1:bad:81" not in registry.services

    run_with_registrar(tmp_path, scenario, Registry())


def test_services_survive_engine_hang_after_listing():
    answers = [[{"Id": "a"}], container("web", ports={"80/tcp": 8000}), [{"Id": "a"}]]

    async def get(path):
        if not answers:
            raise NetError("no answer")
        return answers.pop(0)

    registry = Registry()
    containers = ContainerRegistrar(
        SimpleNamespace(get=get), registry, Recorder(), "published", node="n1", address="10.0.0.1"
    )
    for _ in range(2):
        run_async(containers.sync_services())
        assert registry.services.keys() == {"n1:web:80"}


def test_requests_scale_with_changed_containers(tmp_path):
    async def scenario(engine, registry, log):
        await until(lambda: registry.services)
        engine.asked.clear()
        for number in range(1, 31):
            engine.run(f"web.{number}", ports={"80/tcp": 8000 + number})
        await until(lambda: len(registry.services) == 31)
        engine.end("web.7")
        await until(lambda: len(registry.services) == 30)
        inspect_paths = [path for path in engine.asked if "/id-" in path]
        assert 30 <= len(inspect_paths) <= 60  # twice, if it was listed before its event was read
        assert not [path for path in inspect_paths if "/id-web.0/" in path]

    run_with_registrar(tmp_path, scenario, Registry())


def test_restarting_container_has_no_services(tmp_path):
    async def scenario(engine, registry, log):
        for _ in range(2):
            engine.run("db", ports={"5432/tcp": None}, network="host")
            await until(lambda: "n1:db:5432" in registry.services)
            engine.crash("db")
            await until(lambda: "n1:db:5432" not in registry.services)

    run_with_registrar(tmp_path, scenario, Registry())


@pytest.mark.parametrize(
    ("bindings", "address", "port"),
    [
        (["127.0.0.1", "0.0.0.0"], "", 1),
        (["::", "0.0.0.0"], "", 1),
        (["10.9.9.9", "10.0.0.1"], "10.0.0.1", 1),
        (["::1", "127.0.0.1", "10.9.9.9"], "10.9.9.9", 2),
    ],
)
def test_externally_reachable_binding_is_preferred(bindings, address, port):
    inspection = container("web.0", ports={"80/tcp": 8000})
    inspection["NetworkSettings"]["Ports"]["80/tcp"] = [
        {"HostIp": ip, "HostPort": str(n)} for n, ip in enumerate(bindings)
    ]
    assert brief(container_services(inspection, "published", node="n1", address="10.0.0.1")) == [
        ("n1:web.0:80", "web", address, port)
    ]


@pytest.mark.parametrize(("network", "lacks"), [("bridge", "published port"), ("host", "exposed port")])
def test_named_service_without_port_raises_value_error(network, lacks):
    assert derive_services(network=network) == []
    for label in ("SERVICE_NAME", "SERVICE_80_NAME"):
        with pytest.raises(ValueError, match=f"the container has a SERVICE_NAME, but no {lacks}"):
            derive_services(network=network, labels={label: "shop"})


@pytest.mark.parametrize(("others", "address"), [({}, "fd00::5"), ({"v4": {"IPAddress": "172.18.0.5"}}, "172.18.0.5")])
def test_ipv6_only_container_uses_ipv6_address(others, address):
    inspection = container("web.0", ports={"80/tcp": 8000})
    inspection["NetworkSettings"]["Networks"] = {"v6": {"IPAddress": "", "GlobalIPv6Address": "fd00::5"}, **others}
    (registration,) = container_services(inspection, "internal", node="n1", address="10.0.0.1")
    assert (registration.service.address, registration.service.port) == (address, 80)


@pytest.mark.parametrize(
    ("state", "labels", "reports"),
    [
        ({}, {}, []),
        ({"Health": {"Status": ""}}, {}, []),
        ({"Health": {"Status": "healthy"}}, {}, [("", "passing")]),
        ({"Health": {"Status": "starting"}}, {}, [("", "critical")]),
        ({"Health": {"Status": "unhealthy"}}, {}, [("", "critical")]),
        ({"Paused": True}, {}, [("", "critical")]),
        ({"Paused": True}, {"SERVICE_CHECK_TCP": "true"}, [(":docker", "critical")]),
        ({"Paused": True, "Health": {"Status": "unhealthy"}}, {"SERVICE_CHECK_HEALTHCHECK": "false"}, []),
    ],
)
def test_container_follows_dockers_verdict_unless_it_opts_out(state, labels, reports):
    async def get(path):
        details = {**container("web", ports={"80/tcp": 80}, labels=labels), "State": {"Running": True, **state}}
        return [{"Id": "id-web"}] if path == "/containers/json" else details

    registry = Registry()
    engine = SimpleNamespace(get=get)
    run_async(
        ContainerRegistrar(engine, registry, Recorder(), "published", node="n1", address="10.0.0.1").sync_services()
    )
    assert list(registry.services) == ["n1:web:80"]
    assert [report[:2] for report in registry.reports] == [
        (f"service:n1:web:80{end}", status) for end, status in reports
    ]


HEALTHCHECK_LABEL = {"SERVICE_CHECK_HEALTHCHECK": "true"}


def test_healthcheck_label_must_be_true_and_adds_to_other_checks():
    def derive(**labels):
        (registration,) = derive_services(ports={"80/tcp": 8000}, labels=labels)
        return registration

    assert derive(**HEALTHCHECK_LABEL).checks[0].ttl == duration(300)
    assert derive(SERVICE_CHECK_HEALTHCHECK="false").checks == ()
    assert derive(SERVICE_80_CHECK_HEALTHCHECK="false", **HEALTHCHECK_LABEL).checks == ()
    with_http = derive(SERVICE_CHECK_HTTP="/", **HEALTHCHECK_LABEL)
    assert [check.check_id for check in with_http.checks] == ["service:n1:web.0:80", "service:n1:web.0:80:docker"]
    with pytest.raises(ValueError, match="SERVICE_CHECK_HEALTHCHECK must be true or false"):
        derive(SERVICE_CHECK_HEALTHCHECK="curl /")


@pytest.mark.gate
def test_check_follows_dockers_verdict_without_its_output(tmp_path):
    async def scenario(engine, registry, log):
        async def reported(status, output):
            await until(lambda: registry.reports[-1:] == [("service:n1:shop:80", status, output)])

        engine.run("shop", ports={"80/tcp": 8001}, labels=HEALTHCHECK_LABEL)
        await reported("critical", "The container has no HEALTHCHECK")
        for verdict, status in (("starting", "critical"), ("unhealthy", "critical"), ("healthy", "passing")):
            health = {"Status": verdict, "Log": [{"Output": "hunter2"}]}
            engine.change_state("shop", f"health_status: {verdict}", Health=health)
            await reported(status, f"Docker reports the container as {verdict}")
        engine.change_state("shop", "pause", Paused=True)
        await reported("critical", "The container is paused")
        assert {check_id for check_id, _, _ in registry.reports} == {"service:n1:shop:80"}

    run_with_registrar(tmp_path, scenario, Registry())


class OneContainerEngine:
    """An engine with one container that has the label. Its inspection can be made to fail."""

    is_slow = False

    async def get(self, path):
        if path == "/containers/json":
            return [{"Id": "id-shop"}]
        if self.is_slow:
            raise NetError("timeout")
        return container("shop", ports={"80/tcp": 8001}, labels=HEALTHCHECK_LABEL)


def test_only_a_fresh_inspection_renews_the_healthcheck():
    engine = OneContainerEngine()
    registry = Registry()
    registrar = ContainerRegistrar(engine, registry, Recorder(), "published", node="n1", address="10.0.0.1")
    run_async(registrar.sync_services())
    run_async(registrar.sync_services())
    assert len(registry.reports) == 2
    engine.is_slow = True
    run_async(registrar.sync_services())
    assert (len(registry.reports), list(registry.services)) == (2, ["n1:shop:80"])


def test_removed_healthcheck_is_registered_again():
    def refuse(check_id, status, output):
        raise NotTTL(check_id)

    registry = Registry()
    registry.update_ttl = refuse
    registrar = ContainerRegistrar(
        OneContainerEngine(), registry, Recorder(), "published", node="n1", address="10.0.0.1"
    )
    run_async(registrar.sync_services())
    run_async(registrar.sync_services())
    assert registry.added == 2
