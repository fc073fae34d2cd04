"""The page on backups in S3 works as it is printed, with SeaweedFS as the store and the AWS CLI as the client."""

import json

import pytest

from conformance.clients.installs import conda_programs
from conformance.stack.enrolled import create_web_token
from conformance.stack.recipes import Recipe, complete_recipe
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

STORE = "10.0.0.50"
ENDPOINT = f"http://{STORE}:8333"
KEY_ID, SECRET = "HUSHKEY", "HUSHSECRET"
AWS_VARIABLES = f"""
export AWS_EC2_METADATA_DISABLED=true AWS_ENDPOINT_URL={ENDPOINT} AWS_DEFAULT_REGION=eu-west-1
export AWS_ACCESS_KEY_ID={KEY_ID} AWS_SECRET_ACCESS_KEY={SECRET}
"""
SHOWN_NAME = "20270104T100011Z-s2-3f9a02c1.backup"


def start_store(lan):
    programs = conda_programs("s3") / "bin"
    lan.provide("weed", programs / "weed")
    aws = lan.folder / "aws"
    aws.write_text(f'#!/bin/sh{AWS_VARIABLES}exec {programs / "aws"} "$@"\n')
    aws.chmod(0o755)
    lan.provide("aws", aws)
    store = lan.add("store", STORE)
    identity = {"name": "test", "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}], "actions": ["Admin"]}
    store.write("s3.json", json.dumps({"identities": [identity]}))
    store.run("mkdir /var/lib/weed")
    flags = ("-master.telemetry=false", "-master.volumeSizeLimitMB=16", "-volume.max=32", "-filer.localSocket=/run/f")
    s3_flags = ("-s3", "-s3.config=s3.json", "-s3.localSocket=/run/s3")
    store.start("weed", "weed", "server", f"-ip={STORE}", "-dir=/var/lib/weed", *flags, *s3_flags)
    return store


def configure(page, server):
    page.write("/etc/pyconsul.d/backup.hcl", server)
    settings = {"endpoint": ENDPOINT, "access_key_id": KEY_ID, "secret_access_key": SECRET}
    server.write("/etc/pyconsul.d/store.json", json.dumps({"backup": {"interval": "20s", "retain": 2, "s3": settings}}))


def stored_names(store):
    return [line.split()[-1] for line in store.run("aws s3 ls s3://example-backups/consul/dc1/").splitlines()]


def test_lost_cluster_is_restored_from_s3(lan):
    store, old = start_store(lan), lan.add("s1", "10.0.0.1")
    wait_for(lambda: store.run(f"curl -sS {ENDPOINT}"), "the store listens", every_s=1)
    store.run("aws s3 mb s3://example-backups; aws s3 cp s3.json s3://example-backups/consul/dc1/0-foreign.backup")
    production = Recipe("production")
    production.run("install -init", old)
    create_web_token(old)
    old.run("pyconsul kv put -token-file web.token web/color blue; cp /var/lib/pyconsul/backup.key .")
    with complete_recipe("backup", "Backups in S3") as page:
        configure(page, old)
        page.run("validate", old)
        wait_for(lambda: old.log().count("copied and verified") >= 4, "four copies", timeout_s=240, every_s=1)
        wait_for(lambda: len(stored_names(store)) == 3, "two copies are kept", every_s=1)
        assert "cannot update the copies" not in old.log() and "HUSH" not in old.log()
        old.until_status_passes()
        old.power_off()
        before = stored_names(store)
        new = lan.add("s4", "10.0.0.4")
        newest = page.run("aws s3 ls", new).split()[-1]
        assert "KVS" in page.run("aws s3 cp", new, {SHOWN_NAME: newest})
        configure(page, new)
    restoring = Recipe("recovery", "Verifying a backup", "After losing all servers", "After a recovery")
    restoring.run("install -init -restore", new)
    assert new.run("pyconsul kv get -token-file web.token web/color") == "blue\n"
    wait_for(lambda: new.log().count("copied and verified") >= 3, "the new server's copies", timeout_s=240, every_s=1)
    assert "0-foreign.backup" in before and set(before) < set(stored_names(store))
