"""The tags that Envoy extracts from the names of metrics. The values for 1.16 are those that Consul 1.16.4 gives."""

import re

from pyconsul_agent.xds.stat_tags import name_tags


def extract_tags(metric):
    matches = ((rule["tag_name"], re.search(rule["regex"], metric)) for rule in name_tags(include_deprecated=False))
    return {name.rpartition(".")[2]: match[2] for name, match in matches if match and match[2]}


def test_upstream_is_tagged_with_its_partition():
    common = {"service": "api", "namespace": "default", "datacenter": "dc1"}
    assert extract_tags("http.upstream.api.default.default.dc1.rq_total") == common | {"partition": "default"}


def test_peer_is_not_tagged_as_datacenter():
    of_filter = extract_tags("tcp.upstream_peered.db.default.office.downstream_cx_total")
    assert of_filter == {"service": "db", "namespace": "default", "peer": "office"}
    of_cluster = extract_tags("cluster.db.default.office.external.1234.consul.upstream_cx_total")
    assert (of_cluster["peer"], "datacenter" in of_cluster) == ("office", False)
