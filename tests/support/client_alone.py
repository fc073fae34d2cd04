"""A program that uses the blocking client where no other package is installed: `client_alone.py URL`."""

import importlib.util
import sys

import pyconsul_agent
from pyconsul_agent import Check, LockTimeout, Txn, WebService, sync
from pyconsul_agent.api.extras import DEPENDENCIES


def failure(action, kind):
    try:
        action()
    except kind as error:
        return str(error)
    raise AssertionError(f"no {kind.__name__}")


def use(consul):
    consul.txn([Txn.put("a", "1")])
    values = consul.kv.watch("a")
    assert consul.kv.put("a", "2", cas=next(values).index)
    assert next(values).text == "2"
    with (
        consul.lock("lock", interrupt=False) as lock,
        consul.semaphore("pool", 2, interrupt=False),
        consul.leading("jobs", "me", interrupt=False),
    ):
        assert lock.held and consul.leader("jobs") == "me"
        failure(consul.lock("lock", timeout=0, interrupt=False).acquire, LockTimeout)
    with consul.registered("web", port=80, checks=[Check.ttl("1m", status="passing")]) as registration:
        assert next(filter(None, consul.watch_instances("web")))[0].port == 80
        registration.set_status("warning")
    service = WebService("shop", port=81, url=consul.url)
    service.wsgi(lambda *_: [])
    assert len(consul.agent.services()) == 1
    service.close()
    assert not consul.sessions.all() and not consul.agent.services()


def ask_for_more(consul):
    for action in (lambda: pyconsul_agent.Consul, lambda: sync.Agent().start(), lambda: consul.tls("web").__enter__()):
        assert "install pyconsul-agent without --no-deps" in failure(action, ModuleNotFoundError)
    for module in (pyconsul_agent, sync):
        for name in module.__all__:
            try:
                getattr(module, name)
            except ModuleNotFoundError as error:
                assert "install pyconsul-agent without --no-deps" in str(error), name
    assert "pyconsul-agent[httpx]" in failure(consul.httpx_transport, ModuleNotFoundError)


if __name__ == "__main__":
    assert not any(map(importlib.util.find_spec, DEPENDENCIES))
    with sync.Consul(sys.argv[1]) as client:
        use(client)
        ask_for_more(client)
    print("the blocking client works alone")
