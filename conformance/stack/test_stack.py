"""The recipes for Nomad, Vault, Traefik and consul-template work as they are printed."""

import pytest

from conformance.clients.installs import go_program
from conformance.stack.enrolled import EnrolledCluster
from conformance.stack.recipes import complete_recipe
from conformance.stack.traffic import billing
from conformance.stack.walk import Walk, provide_programs
from tests.support.tiers import in_ci, in_full
from tests.support.waiting import wait_for


@pytest.mark.gate
@pytest.mark.parametrize("short", [in_ci(True), in_full(False)])
def test_nomad_job_survives_rotation_and_failover(lan, short):
    plugins = provide_programs(lan)
    cluster = EnrolledCluster(lan)
    walk = Walk(cluster, plugins)
    with billing(cluster.client):
        walk.start()
        walk.job()
        walk.rotation(short=short)
        cluster.until_status_passes()
        if not short:
            walk.agents_rotation()
        walk.quiet("no agent has logged a warning or an error so far")
        walk.failover()
        if not short:
            walk.sealed()
        walk.stop_job()
        if not short:
            walk.traefik()
        cluster.until_status_passes()
        walk.stop()


@pytest.mark.long
def test_consul_template_renders_with_application_token(lan):
    lan.provide("consul-template", go_program("template", "github.com/hashicorp/consul-template"))
    cluster = EnrolledCluster(lan)
    cluster.application_token()
    cluster.production.run("services register", cluster.client)  # stands in for the application that the page needs
    wait_for(lambda: cluster.api("GET /v1/health/service/web?passing"), "web is in the catalog")
    with complete_recipe("consul-template") as page:
        page.write("upstream.tpl", cluster.client)
        assert "# Shop\nserver 10.0.0.11:8080;" in page.run("-once", cluster.client)
    cluster.until_status_passes()
