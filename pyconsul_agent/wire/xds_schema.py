"""Numbers and types of Envoy's fields. Written by scripts/xds-schema from xds-protos 1.85.0."""

MESSAGES: dict[str, dict[str, tuple[int, str]]] = {
    "envoy.config.cluster.v3.CircuitBreakers": {
        "thresholds": (1, "envoy.config.cluster.v3.CircuitBreakers.Thresholds")
    },
    "envoy.config.cluster.v3.CircuitBreakers.Thresholds": {
        "priority": (1, "envoy.config.core.v3.RoutingPriority"),
        "max_connections": (2, "wrapper"),
        "max_pending_requests": (3, "wrapper"),
        "max_requests": (4, "wrapper"),
    },
    "envoy.config.cluster.v3.Cluster": {
        "name": (1, "string"),
        "type": (2, "envoy.config.cluster.v3.Cluster.DiscoveryType"),
        "eds_cluster_config": (3, "envoy.config.cluster.v3.Cluster.EdsClusterConfig"),
        "connect_timeout": (4, "duration"),
        "lb_policy": (6, "envoy.config.cluster.v3.Cluster.LbPolicy"),
        "circuit_breakers": (10, "envoy.config.cluster.v3.CircuitBreakers"),
        "outlier_detection": (19, "envoy.config.cluster.v3.OutlierDetection"),
        "ring_hash_lb_config": (23, "envoy.config.cluster.v3.Cluster.RingHashLbConfig"),
        "transport_socket": (24, "envoy.config.core.v3.TransportSocket"),
        "common_lb_config": (27, "envoy.config.cluster.v3.Cluster.CommonLbConfig"),
        "load_assignment": (33, "envoy.config.endpoint.v3.ClusterLoadAssignment"),
        "typed_extension_protocol_options": (36, "map any"),
        "least_request_lb_config": (37, "envoy.config.cluster.v3.Cluster.LeastRequestLbConfig"),
        "filters": (40, "envoy.config.cluster.v3.Filter"),
    },
    "envoy.config.cluster.v3.Cluster.CommonLbConfig": {"healthy_panic_threshold": (1, "envoy.type.v3.Percent")},
    "envoy.config.cluster.v3.Cluster.EdsClusterConfig": {"eds_config": (1, "envoy.config.core.v3.ConfigSource")},
    "envoy.config.cluster.v3.Cluster.LeastRequestLbConfig": {"choice_count": (1, "wrapper")},
    "envoy.config.cluster.v3.Cluster.RingHashLbConfig": {
        "minimum_ring_size": (1, "wrapper"),
        "maximum_ring_size": (4, "wrapper"),
    },
    "envoy.config.cluster.v3.Filter": {"name": (1, "string"), "typed_config": (2, "any")},
    "envoy.config.cluster.v3.OutlierDetection": {"consecutive_5xx": (1, "wrapper"), "interval": (2, "duration")},
    "envoy.config.core.v3.Address": {
        "socket_address": (1, "envoy.config.core.v3.SocketAddress"),
        "pipe": (2, "envoy.config.core.v3.Pipe"),
    },
    "envoy.config.core.v3.AggregatedConfigSource": {},
    "envoy.config.core.v3.ConfigSource": {
        "ads": (3, "envoy.config.core.v3.AggregatedConfigSource"),
        "resource_api_version": (6, "envoy.config.core.v3.ApiVersion"),
    },
    "envoy.config.core.v3.DataSource": {"inline_string": (3, "string")},
    "envoy.config.core.v3.Http2ProtocolOptions": {},
    "envoy.config.core.v3.Pipe": {"path": (1, "string"), "mode": (2, "varint")},
    "envoy.config.core.v3.SocketAddress": {"address": (2, "string"), "port_value": (3, "varint")},
    "envoy.config.core.v3.TransportSocket": {"name": (1, "string"), "typed_config": (3, "any")},
    "envoy.config.core.v3.TypedExtensionConfig": {"name": (1, "string"), "typed_config": (2, "any")},
    "envoy.config.endpoint.v3.ClusterLoadAssignment": {
        "cluster_name": (1, "string"),
        "endpoints": (2, "envoy.config.endpoint.v3.LocalityLbEndpoints"),
        "policy": (4, "envoy.config.endpoint.v3.ClusterLoadAssignment.Policy"),
    },
    "envoy.config.endpoint.v3.ClusterLoadAssignment.Policy": {"overprovisioning_factor": (3, "wrapper")},
    "envoy.config.endpoint.v3.Endpoint": {"address": (1, "envoy.config.core.v3.Address")},
    "envoy.config.endpoint.v3.LbEndpoint": {
        "endpoint": (1, "envoy.config.endpoint.v3.Endpoint"),
        "health_status": (2, "envoy.config.core.v3.HealthStatus"),
        "load_balancing_weight": (4, "wrapper"),
    },
    "envoy.config.endpoint.v3.LocalityLbEndpoints": {
        "lb_endpoints": (2, "envoy.config.endpoint.v3.LbEndpoint"),
        "load_balancing_weight": (3, "wrapper"),
        "priority": (5, "varint"),
    },
    "envoy.config.listener.v3.Filter": {"name": (1, "string"), "typed_config": (4, "any")},
    "envoy.config.listener.v3.FilterChain": {
        "filters": (3, "envoy.config.listener.v3.Filter"),
        "transport_socket": (6, "envoy.config.core.v3.TransportSocket"),
        "name": (7, "string"),
    },
    "envoy.config.listener.v3.Listener": {
        "name": (1, "string"),
        "address": (2, "envoy.config.core.v3.Address"),
        "filter_chains": (3, "envoy.config.listener.v3.FilterChain"),
        "traffic_direction": (16, "envoy.config.core.v3.TrafficDirection"),
        "stat_prefix": (28, "string"),
    },
    "envoy.config.rbac.v3.Permission": {
        "and_rules": (1, "envoy.config.rbac.v3.Permission.Set"),
        "any": (3, "varint"),
        "header": (4, "envoy.config.route.v3.HeaderMatcher"),
        "not_rule": (8, "envoy.config.rbac.v3.Permission"),
        "url_path": (10, "envoy.type.matcher.v3.PathMatcher"),
        "matcher": (12, "envoy.config.core.v3.TypedExtensionConfig"),
    },
    "envoy.config.rbac.v3.Permission.Set": {"rules": (1, "envoy.config.rbac.v3.Permission")},
    "envoy.config.rbac.v3.Policy": {
        "permissions": (1, "envoy.config.rbac.v3.Permission"),
        "principals": (2, "envoy.config.rbac.v3.Principal"),
    },
    "envoy.config.rbac.v3.Principal": {
        "or_ids": (2, "envoy.config.rbac.v3.Principal.Set"),
        "any": (3, "varint"),
        "authenticated": (4, "envoy.config.rbac.v3.Principal.Authenticated"),
        "header": (6, "envoy.config.route.v3.HeaderMatcher"),
        "not_id": (8, "envoy.config.rbac.v3.Principal"),
        "url_path": (9, "envoy.type.matcher.v3.PathMatcher"),
    },
    "envoy.config.rbac.v3.Principal.Authenticated": {"principal_name": (2, "envoy.type.matcher.v3.StringMatcher")},
    "envoy.config.rbac.v3.Principal.Set": {"ids": (1, "envoy.config.rbac.v3.Principal")},
    "envoy.config.rbac.v3.RBAC": {
        "action": (1, "envoy.config.rbac.v3.RBAC.Action"),
        "policies": (2, "map envoy.config.rbac.v3.Policy"),
    },
    "envoy.config.route.v3.HeaderMatcher": {
        "name": (1, "string"),
        "present_match": (7, "varint"),
        "invert_match": (8, "varint"),
        "string_match": (13, "envoy.type.matcher.v3.StringMatcher"),
    },
    "envoy.config.route.v3.QueryParameterMatcher": {
        "name": (1, "string"),
        "string_match": (5, "envoy.type.matcher.v3.StringMatcher"),
        "present_match": (6, "varint"),
    },
    "envoy.config.route.v3.RetryPolicy": {
        "retry_on": (1, "string"),
        "num_retries": (2, "wrapper"),
        "retriable_status_codes": (7, "varint"),
    },
    "envoy.config.route.v3.Route": {
        "match": (1, "envoy.config.route.v3.RouteMatch"),
        "route": (2, "envoy.config.route.v3.RouteAction"),
        "name": (14, "string"),
        "tracing": (15, "envoy.config.route.v3.Tracing"),
        "stat_prefix": (19, "string"),
    },
    "envoy.config.route.v3.RouteAction": {
        "cluster": (1, "string"),
        "weighted_clusters": (3, "envoy.config.route.v3.WeightedCluster"),
        "prefix_rewrite": (5, "string"),
        "timeout": (8, "duration"),
        "retry_policy": (9, "envoy.config.route.v3.RetryPolicy"),
        "priority": (11, "envoy.config.core.v3.RoutingPriority"),
        "hash_policy": (15, "envoy.config.route.v3.RouteAction.HashPolicy"),
        "idle_timeout": (24, "duration"),
        "upgrade_configs": (25, "envoy.config.route.v3.RouteAction.UpgradeConfig"),
    },
    "envoy.config.route.v3.RouteAction.HashPolicy": {
        "header": (1, "envoy.config.route.v3.RouteAction.HashPolicy.Header"),
        "cookie": (2, "envoy.config.route.v3.RouteAction.HashPolicy.Cookie"),
        "connection_properties": (3, "envoy.config.route.v3.RouteAction.HashPolicy.ConnectionProperties"),
        "terminal": (4, "varint"),
        "query_parameter": (5, "envoy.config.route.v3.RouteAction.HashPolicy.QueryParameter"),
    },
    "envoy.config.route.v3.RouteAction.HashPolicy.ConnectionProperties": {"source_ip": (1, "varint")},
    "envoy.config.route.v3.RouteAction.HashPolicy.Cookie": {
        "name": (1, "string"),
        "ttl": (2, "duration"),
        "path": (3, "string"),
    },
    "envoy.config.route.v3.RouteAction.HashPolicy.Header": {"header_name": (1, "string")},
    "envoy.config.route.v3.RouteAction.HashPolicy.QueryParameter": {"name": (1, "string")},
    "envoy.config.route.v3.RouteAction.UpgradeConfig": {"upgrade_type": (1, "string")},
    "envoy.config.route.v3.RouteConfiguration": {
        "name": (1, "string"),
        "virtual_hosts": (2, "envoy.config.route.v3.VirtualHost"),
        "validate_clusters": (7, "wrapper"),
    },
    "envoy.config.route.v3.RouteMatch": {
        "prefix": (1, "string"),
        "path": (2, "string"),
        "headers": (6, "envoy.config.route.v3.HeaderMatcher"),
        "query_parameters": (7, "envoy.config.route.v3.QueryParameterMatcher"),
        "safe_regex": (10, "envoy.type.matcher.v3.RegexMatcher"),
    },
    "envoy.config.route.v3.Tracing": {"random_sampling": (2, "envoy.type.v3.FractionalPercent")},
    "envoy.config.route.v3.VirtualHost": {
        "name": (1, "string"),
        "domains": (2, "string"),
        "routes": (3, "envoy.config.route.v3.Route"),
        "retry_policy": (16, "envoy.config.route.v3.RetryPolicy"),
    },
    "envoy.config.route.v3.WeightedCluster": {
        "clusters": (1, "envoy.config.route.v3.WeightedCluster.ClusterWeight"),
        "header_name": (4, "string"),
    },
    "envoy.config.route.v3.WeightedCluster.ClusterWeight": {"name": (1, "string"), "weight": (2, "wrapper")},
    "envoy.extensions.filters.http.rbac.v3.RBAC": {"rules": (1, "envoy.config.rbac.v3.RBAC")},
    "envoy.extensions.filters.http.router.v3.Router": {},
    "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager": {
        "stat_prefix": (2, "string"),
        "rds": (3, "envoy.extensions.filters.network.http_connection_manager.v3.Rds"),
        "route_config": (4, "envoy.config.route.v3.RouteConfiguration"),
        "http_filters": (5, "envoy.extensions.filters.network.http_connection_manager.v3.HttpFilter"),
        "tracing": (7, "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager.Tracing"),
        "http2_protocol_options": (9, "envoy.config.core.v3.Http2ProtocolOptions"),
        "upgrade_configs": (
            23,
            "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager.UpgradeConfig",
        ),
        "normalize_path": (30, "wrapper"),
        "merge_slashes": (33, "varint"),
        "path_with_escaped_slashes_action": (
            45,
            "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager.PathWithEscapedSlashesAction",
        ),
    },
    "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager.Tracing": {
        "random_sampling": (4, "envoy.type.v3.Percent")
    },
    "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager.UpgradeConfig": {
        "upgrade_type": (1, "string"),
        "filters": (2, "envoy.extensions.filters.network.http_connection_manager.v3.HttpFilter"),
    },
    "envoy.extensions.filters.network.http_connection_manager.v3.HttpFilter": {
        "name": (1, "string"),
        "typed_config": (4, "any"),
    },
    "envoy.extensions.filters.network.http_connection_manager.v3.Rds": {
        "config_source": (1, "envoy.config.core.v3.ConfigSource"),
        "route_config_name": (2, "string"),
    },
    "envoy.extensions.filters.network.rbac.v3.RBAC": {
        "rules": (1, "envoy.config.rbac.v3.RBAC"),
        "stat_prefix": (3, "string"),
    },
    "envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy": {
        "stat_prefix": (1, "string"),
        "cluster": (2, "string"),
        "idle_timeout": (8, "duration"),
        "weighted_clusters": (10, "envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy.WeightedCluster"),
        "hash_policy": (11, "envoy.type.v3.HashPolicy"),
    },
    "envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy.WeightedCluster": {
        "clusters": (1, "envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy.WeightedCluster.ClusterWeight")
    },
    "envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy.WeightedCluster.ClusterWeight": {
        "name": (1, "string"),
        "weight": (2, "varint"),
    },
    "envoy.extensions.transport_sockets.tls.v3.CertificateValidationContext": {
        "trusted_ca": (1, "envoy.config.core.v3.DataSource"),
        "match_typed_subject_alt_names": (15, "envoy.extensions.transport_sockets.tls.v3.SubjectAltNameMatcher"),
    },
    "envoy.extensions.transport_sockets.tls.v3.CommonTlsContext": {
        "tls_params": (1, "envoy.extensions.transport_sockets.tls.v3.TlsParameters"),
        "tls_certificates": (2, "envoy.extensions.transport_sockets.tls.v3.TlsCertificate"),
        "validation_context": (3, "envoy.extensions.transport_sockets.tls.v3.CertificateValidationContext"),
    },
    "envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext": {
        "common_tls_context": (1, "envoy.extensions.transport_sockets.tls.v3.CommonTlsContext"),
        "require_client_certificate": (2, "wrapper"),
    },
    "envoy.extensions.transport_sockets.tls.v3.SubjectAltNameMatcher": {
        "san_type": (1, "envoy.extensions.transport_sockets.tls.v3.SubjectAltNameMatcher.SanType"),
        "matcher": (2, "envoy.type.matcher.v3.StringMatcher"),
    },
    "envoy.extensions.transport_sockets.tls.v3.TlsCertificate": {
        "certificate_chain": (1, "envoy.config.core.v3.DataSource"),
        "private_key": (2, "envoy.config.core.v3.DataSource"),
    },
    "envoy.extensions.transport_sockets.tls.v3.TlsParameters": {
        "tls_minimum_protocol_version": (1, "envoy.extensions.transport_sockets.tls.v3.TlsParameters.TlsProtocol")
    },
    "envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext": {
        "common_tls_context": (1, "envoy.extensions.transport_sockets.tls.v3.CommonTlsContext"),
        "sni": (2, "string"),
    },
    "envoy.extensions.upstreams.http.v3.HttpProtocolOptions": {
        "explicit_http_config": (3, "envoy.extensions.upstreams.http.v3.HttpProtocolOptions.ExplicitHttpConfig"),
        "http_filters": (6, "envoy.extensions.filters.network.http_connection_manager.v3.HttpFilter"),
        "outlier_detection": (8, "envoy.extensions.upstreams.http.v3.HttpProtocolOptions.OutlierDetection"),
        "hash_policy": (10, "envoy.config.route.v3.RouteAction.HashPolicy"),
        "retry_policy": (11, "envoy.config.route.v3.RetryPolicy"),
    },
    "envoy.extensions.upstreams.http.v3.HttpProtocolOptions.ExplicitHttpConfig": {
        "http2_protocol_options": (2, "envoy.config.core.v3.Http2ProtocolOptions")
    },
    "envoy.extensions.upstreams.http.v3.HttpProtocolOptions.OutlierDetection": {},
    "envoy.service.discovery.v3.DeltaDiscoveryResponse": {
        "resources": (2, "envoy.service.discovery.v3.Resource"),
        "type_url": (4, "string"),
        "nonce": (5, "string"),
        "removed_resources": (6, "string"),
    },
    "envoy.service.discovery.v3.Resource": {
        "version": (1, "string"),
        "resource": (2, "any"),
        "name": (3, "string"),
        "ttl": (6, "duration"),
    },
    "envoy.type.matcher.v3.PathMatcher": {"path": (1, "envoy.type.matcher.v3.StringMatcher")},
    "envoy.type.matcher.v3.RegexMatcher": {"regex": (2, "string")},
    "envoy.type.matcher.v3.StringMatcher": {
        "exact": (1, "string"),
        "prefix": (2, "string"),
        "suffix": (3, "string"),
        "safe_regex": (5, "envoy.type.matcher.v3.RegexMatcher"),
    },
    "envoy.type.v3.FractionalPercent": {},
    "envoy.type.v3.HashPolicy": {"source_ip": (1, "envoy.type.v3.HashPolicy.SourceIp")},
    "envoy.type.v3.HashPolicy.SourceIp": {},
    "envoy.type.v3.Percent": {},
}
ENUMS: dict[str, dict[str, int]] = {
    "envoy.config.cluster.v3.Cluster.DiscoveryType": {"STATIC": 0, "EDS": 3},
    "envoy.config.cluster.v3.Cluster.LbPolicy": {"LEAST_REQUEST": 1, "RING_HASH": 2, "RANDOM": 3, "MAGLEV": 5},
    "envoy.config.core.v3.ApiVersion": {"V3": 2},
    "envoy.config.core.v3.HealthStatus": {"HEALTHY": 1, "UNHEALTHY": 2},
    "envoy.config.core.v3.RoutingPriority": {},
    "envoy.config.core.v3.TrafficDirection": {"INBOUND": 1, "OUTBOUND": 2},
    "envoy.config.rbac.v3.RBAC.Action": {"ALLOW": 0},
    "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager.PathWithEscapedSlashesAction": {
        "REJECT_REQUEST": 2
    },
    "envoy.extensions.transport_sockets.tls.v3.SubjectAltNameMatcher.SanType": {"URI": 3},
    "envoy.extensions.transport_sockets.tls.v3.TlsParameters.TlsProtocol": {"TLSv1_2": 3},
}
