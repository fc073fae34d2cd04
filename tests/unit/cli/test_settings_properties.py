"""Random settings of every kind survive `export` and `apply`, while another client writes outside the scope."""

import json
import random
import shutil
import threading
from contextlib import contextmanager

import pytest

from pyconsul_agent.cli.commands import config_entries
from pyconsul_agent.cli.settings.scope import MANIFEST
from tests.support.api_gateway import certificate
from tests.support.tiers import seed_params
from tests.unit.cli.settings_support import ROOT, open_site, read_tree

KINDS = sorted(set(config_entries.KINDS) - {"sameness-group", "file-system-certificate"})
"""The kinds that `random_entries` generates."""
FOREIGN_KEYS = ("app/state/count", "app/lease", "application/count", "config/billing/data", "top")
EDITS = 2


def random_entries(rng):
    """Return one valid entry of every kind. Some need others, so they must be written in the right order."""
    weight, port = rng.randrange(1, 100), rng.randrange(8000, 9000)
    splits = [{"Weight": weight, "Service": "web"}, {"Weight": 100 - weight, "Service": "canary"}]
    listeners = [{"Name": "main", "Port": port, "Protocol": "http"}]
    route_fields = {"Parents": [{"Kind": "api-gateway", "Name": "edge"}]}
    return {
        "proxy-defaults": {"Name": "global", "Config": {"protocol": "http", "number": port}},
        "mesh": {"TransparentProxy": {"MeshDestinationsOnly": rng.random() < 0.5}},
        "service-defaults": {"Name": "web", "Protocol": "http", "Meta": {"note": f"é{port}"}},
        "service-resolver": {"Name": "web", "ConnectTimeout": f"{weight}s"},
        "service-splitter": {"Name": "web", "Splits": splits},
        "service-router": {"Name": "web", "Routes": [{"Match": {"HTTP": {"PathPrefix": f"/{port}"}}}]},
        "service-intentions": {"Name": "db", "Sources": [{"Name": "web", "Action": rng.choice(["allow", "deny"])}]},
        "ingress-gateway": {
            "Name": "in",
            "Listeners": [{"Port": port, "Protocol": "tcp", "Services": [{"Name": "x"}]}],
        },
        "terminating-gateway": {"Name": "out", "Services": [{"Name": f"legacy-{port}"}]},
        "exported-services": {"Name": "default", "Services": [{"Name": "db", "Consumers": [{"Peer": f"p{port}"}]}]},
        "api-gateway": {"Name": "edge", "Listeners": listeners},
        "http-route": {"Name": "shop", **route_fields, "Rules": [{"Services": [{"Name": "web", "Weight": weight}]}]},
        "tcp-route": {"Name": "raw", **route_fields, "Services": [{"Name": "x"}], "Meta": {"port": str(port)}},
        "inline-certificate": certificate("shop"),
        "jwt-provider": {"Name": "login", "JSONWebKeySet": {"Remote": {"URI": f"https://127.0.0.1:{port}/keys"}}},
    }


def random_files(rng, kinds):
    """Return the files of a random, valid set of settings."""
    entries = random_entries(rng)
    assert set(entries) == set(KINDS)
    files = {f"config/{kind}.json": json.dumps({"Kind": kind, **entries[kind]}) for kind in kinds if rng.random() < 0.8}
    files["config/proxy-defaults.json"] = json.dumps({"Kind": "proxy-defaults", **entries["proxy-defaults"]})
    files["config/x.json"] = '{"Kind": "service-defaults", "Name": "x", "Protocol": "tcp"}'
    for prefix in rng.sample(["app/", "app/deep/er/", "app/statement/", "config/web/"], rng.randrange(4)):
        for name in rng.sample(["a", "b c", "ü", "100%", "q?x#y", ".env"], rng.randrange(1, 4)):
            files[f"kv/{prefix}{name}"] = rng.randbytes(rng.randrange(20))
    policies = [f"app-{number}" for number in rng.sample(range(3), rng.randrange(3))]
    for name in policies:
        files[f"policies/{name}.hcl"] = f'key_prefix "{rng.randrange(99)}/" {{ policy = "read" }}\n'
        files[f"policies/{name}.meta.json"] = json.dumps({"Description": f"number {rng.randrange(9)}"})
    for number in rng.sample(range(3), rng.randrange(3)):
        role = {"Policies": policies[: rng.randrange(3)], "ServiceIdentities": [{"ServiceName": f"s{number}"}]}
        files[f"roles/app-{number}.json"] = json.dumps(role)
    return files


def assert_success(result):
    assert result[0] == 0, result[1] + result[2]


def apply_only(site, files):
    shutil.rmtree(site.root, ignore_errors=True)
    site.write(files)
    assert_success(site.apply("-prune"))
    assert_success(site.apply("-prune", "-dry-run"))


def export_files(site, manifest):
    shutil.rmtree(site.root, ignore_errors=True)
    site.write({MANIFEST: manifest})
    assert_success(site.export())
    return read_tree(site.root)


@contextmanager
def foreign_writer(site):
    """Count in keys outside the scope. Each write is a check-and-set, which fails if anything else touched the key."""
    kv, stop_event, results = site.agent.client.kv, threading.Event(), []
    indexes = dict.fromkeys(FOREIGN_KEYS, 0)

    def write_all():
        for key, index in indexes.items():
            results.append(kv.put(key, str(len(results)), cas=index, token=ROOT))
            indexes[key] = kv.entry(key, token=ROOT).index

    def write():
        while not stop_event.wait(0.02):
            write_all()

    write_all()
    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        stop_event.set()
        thread.join()
    write_all()
    assert all(results) and len(results) > 2 * len(FOREIGN_KEYS)


@pytest.mark.parametrize("seed", seed_params([1, 2], pytest.mark.heavy, long=10))
def test_settings_round_trip_and_revert_within_scope(seed, tmp_path):
    rng = random.Random(seed)
    foreign_kind = rng.choice(["terminating-gateway", "exported-services", "jwt-provider", "service-intentions"])
    kinds = [kind for kind in KINDS if kind != foreign_kind]
    scope = {"Prefixes": ["app/", "config/web/"], "Exclude": ["app/state/", "app/lease"], "Kinds": kinds}
    manifest = json.dumps(scope | {"Policies": ["app-*"], "Roles": ["app-*"]})
    foreign_manifest = json.dumps({"Kinds": [foreign_kind], "Policies": ["ops"], "Roles": ["ops"]})
    foreign = {
        MANIFEST: foreign_manifest,
        "config/a.json": json.dumps({"Kind": foreign_kind, **random_entries(rng)[foreign_kind]}),
        "policies/ops.hcl": 'operator = "read"',
        "roles/ops.json": '{"Policies": ["ops"]}',
    }
    with open_site(tmp_path / "first") as site, open_site(tmp_path / "second") as empty:
        apply_only(site, foreign)
        foreign_before = export_files(site, foreign_manifest)
        with foreign_writer(site):
            apply_only(site, {MANIFEST: manifest} | random_files(rng, kinds))
            original = export_files(site, manifest)
            apply_only(empty, original)
            assert export_files(empty, manifest) == original
            edits = [random_files(rng, kinds) for _ in range(EDITS)]
            for edit in (*edits, {}):
                apply_only(site, {MANIFEST: manifest} | edit)
                assert export_files(site, manifest) != original
                apply_only(site, original)
                assert export_files(site, manifest) == original
        assert export_files(site, foreign_manifest) == foreign_before
