"""Users' Envoy JSON becomes the bytes that Envoy's own definitions give, or is refused by the name of its field."""

import json

import pytest

from pyconsul_agent.wire.xds import CLUSTERS, LISTENERS, encode
from pyconsul_agent.wire.xds_json import parse

CLUSTER = {
    "name": "c",
    "type": "STRICT_DNS",
    "connectTimeout": "0.250s",
    "per_connection_buffer_limit_bytes": "4096",
    "metadata": {"filterMetadata": {"a": {"b": [1, True]}}},
    "commonLbConfig": {"healthyPanicThreshold": {"value": 12.5}},
    "respectDnsTtl": True,
}


def test_cluster_encoding_matches_protobuf_library():
    assert encode(CLUSTERS, parse(CLUSTERS, json.dumps(CLUSTER))).hex() == (
        "0a0163100122051080e59a772a03088020ca011f0a1d0a016112180a160a0162121132"
        "0f0a0911000000000000f03f0a022001da010b0a09090000000000002940b80201"
    )


def test_unknown_extension_is_passed_to_envoy():
    listener = {"name": "l", "listener_filters": [{"typed_config": {"@type": "type.googleapis.com/my.Filter", "a": 1}}]}
    assert parse(LISTENERS, json.dumps(listener))["listener_filters"][0]["typed_config"] == {
        "@type": "type.googleapis.com/xds.type.v3.TypedStruct",
        "type_url": "type.googleapis.com/my.Filter",
        "value": {"a": 1},
    }


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("{", "not JSON"),
        ("[]", "not a JSON object"),
        ('{"a":' * 100 + "1" + "}" * 100, "nested more than"),
        ('{"@type": "other"}', "@type must be"),
        ('{"common_lb_config": {"nope": 1}}', "unknown field common_lb_config.nope"),
        ('{"name": 1}', "invalid value for name"),
        ('{"type": "SOMETIMES"}', "invalid value for type"),
        ('{"connect_timeout": "5m"}', "invalid value for connect_timeout"),
        ('{"per_connection_buffer_limit_bytes": 1e99}', "invalid value for per_connection"),
        ('{"per_connection_buffer_limit_bytes": NaN}', "invalid value for per_connection"),
        ('{"transport_socket": {"typed_config": {}}}', "transport_socket.typed_config needs @type"),
        ('{"outlier_detection": 1}', "outlier_detection must be an object"),
    ],
    ids=lambda text: text[:30],
)
def test_invalid_envoy_json_raises_value_error_with_reason(text, words):
    with pytest.raises(ValueError, match=words):
        parse(CLUSTERS, text)
