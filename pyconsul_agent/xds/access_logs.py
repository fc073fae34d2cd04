"""Builds Envoy's access log configuration from `AccessLogs` in proxy-defaults."""

from __future__ import annotations

from pyconsul_agent.structs.catalog import AccessLogsConfig
from pyconsul_agent.wire.xds import Document
from pyconsul_agent.wire.xds_json import parse_object
from pyconsul_agent.xds.elements import extension

EXTENSION_TYPE_BY_SINK = {
    "stdout": "envoy.extensions.access_loggers.stream.v3.StdoutAccessLog",
    "stderr": "envoy.extensions.access_loggers.stream.v3.StderrAccessLog",
    "file": "envoy.extensions.access_loggers.file.v3.FileAccessLog",
}
FORMAT_OPERATORS = (
    "start_time route_name protocol response_code response_flags response_code_details connection_termination_details "
    "bytes_received bytes_sent duration upstream_host upstream_cluster upstream_local_address downstream_local_address "
    "downstream_remote_address requested_server_name upstream_transport_failure_reason"
)
HEADER_BY_LOG_FIELD = {
    "method": ":METHOD",
    "path": "X-ENVOY-ORIGINAL-PATH?:PATH",
    "authority": ":AUTHORITY",
    "x_forwarded_for": "X-FORWARDED-FOR",
    "user_agent": "USER-AGENT",
    "request_id": "X-REQUEST-ID",
}
DEFAULT_FORMAT = {
    **{name: f"%{name.upper()}%" for name in FORMAT_OPERATORS.split()},
    **{name: f"%REQ({header})%" for name, header in HEADER_BY_LOG_FIELD.items()},
    "upstream_service_time": "%RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)%",
}


def traffic_logs(config: AccessLogsConfig) -> list[Document]:
    """Return the access logs for a filter or the admin interface. Raises ValueError."""
    return [_access_logger("Consul Listener Filter Log", config)] if config.enabled else []


def listener_logs(config: AccessLogsConfig) -> list[Document]:
    """Return the access logs for connections that match no filter chain. Raises ValueError."""
    if not config.enabled or config.disable_listener_logs:
        return []
    return [{**_access_logger("Consul Listener Log", config), "filter": {"response_flag_filter": {"flags": ["NR"]}}}]


def _access_logger(name: str, config: AccessLogsConfig) -> Document:
    sink = config.type or "stdout"
    if sink not in EXTENSION_TYPE_BY_SINK:
        raise ValueError(f'unknown type of access log "{sink}"')
    log_format: Document = {"json_format": parse_object(config.json_format) if config.json_format else DEFAULT_FORMAT}
    if config.text_format and not config.json_format:
        log_format = {"text_format_source": {"inline_string": config.text_format.removesuffix("\n") + "\n"}}
    return extension(
        name,
        EXTENSION_TYPE_BY_SINK[sink],
        {"log_format": log_format, **({"path": config.path} if sink == "file" else {})},
    )
