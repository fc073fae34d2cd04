"""An adapter for requests that sends `http://web.service.consul/` to a passing instance."""

from __future__ import annotations

from traceback import walk_tb
from typing import Any
from urllib.parse import urlsplit

from pyconsul_agent.api.balancing.directory import Directory
from pyconsul_agent.api.balancing.discovery import Attempts, Destination, is_service, name_instance
from pyconsul_agent.api.caller import run_blocking
from pyconsul_agent.api.extras import require_extra
from pyconsul_agent.errors import ConsulError

with require_extra("requests", "requests"):
    import requests
    from requests.adapters import HTTPAdapter
    from urllib3 import Retry
    from urllib3 import exceptions as failures

TRANSPORT_ERRORS = (
    requests.ConnectionError,
    requests.ReadTimeout,
    requests.exceptions.InvalidURL,
    failures.LocationValueError,
)
"""Errors that may lead to trying another instance. The last two occur if an instance has an invalid address."""


class _InstanceRequest(requests.PreparedRequest):
    """A copy of a request for one instance. It keeps the URL, on which cookies and redirects depend."""

    def __init__(self, request: requests.PreparedRequest, destination: Destination) -> None:
        vars(self).update(vars(request.copy()))
        self.destination = destination
        self.headers.setdefault("Host", urlsplit(request.url or "").netloc.rpartition("@")[2])
        self.headers.pop("Proxy-Authorization", None)  # after a redirect requests adds it for the proxy it expects


class ServiceAdapter(HTTPAdapter):
    """A load-balancing adapter for `session.mount("http://", ...)`, created by `sync.Consul.requests_adapter`."""

    __attrs__ = [*HTTPAdapter.__attrs__, "_directory"]  # noqa: RUF012  # what a pickled or copied session keeps

    def __init__(self, directory: Directory, **options: Any) -> None:
        super().__init__(**options)
        self._directory = directory

    def send(
        self,
        request: requests.PreparedRequest,
        stream: bool = False,
        timeout: Any = None,
        verify: Any = True,
        cert: Any = None,
        proxies: Any = None,
    ) -> requests.Response:
        """Send a request. If its host is a service name, send it directly to an instance, bypassing any proxy."""
        host = urlsplit(request.url or "").hostname or ""
        if not is_service(host):
            return super().send(request, stream, timeout, verify, cert, proxies)
        attempts = self._plan_attempts(host, request, timeout)
        retries = _Retries(self.max_retries, request)
        adapter = self._single_send_adapter()
        while True:
            instance_request = _InstanceRequest(request, attempts.destination)
            try:
                response = HTTPAdapter.send(adapter, instance_request, stream, timeout, verify, cert, {})
            except TRANSPORT_ERRORS as error:
                if _is_timeout(error):
                    attempts.note_timeout()
                name_instance(error, host, attempts.destination)
                if not retries.after_failure(error, attempts):
                    raise
            else:
                attempts.note_response()
                response.request = request
                response.connection = self
                if not retries.after_answer(response, attempts):
                    return response

    def _single_send_adapter(self) -> HTTPAdapter:
        """Return a copy of the adapter in which urllib3 retries only connection attempts.

        The copy shares this adapter's pools. `_Retries` handles all other retries.
        """
        adapter = object.__new__(type(self))
        vars(adapter).update(vars(self))
        adapter.max_retries = self.max_retries.new(
            read=False, other=0, status_forcelist=None, respect_retry_after_header=False
        )
        return adapter

    def _plan_attempts(self, host: str, request: requests.PreparedRequest, timeout: Any) -> Attempts:
        connect_timeout = timeout[0] if isinstance(timeout, tuple) else getattr(timeout, "connect_timeout", timeout)
        try:
            lookup = self._directory.destinations(
                host, timeout_s=connect_timeout if isinstance(connect_timeout, int | float) else None
            )
            is_replayable = isinstance(request.body, bytes | str | None)
            return Attempts(run_blocking(lookup), request.method or "", is_replayable=is_replayable)
        except ConsulError as error:
            raise requests.ConnectionError(f"{host}: {error}", request=request) from error

    def build_connection_pool_key_attributes(
        self, request: requests.PreparedRequest, verify: Any, cert: Any = None
    ) -> Any:
        """Return pool parameters that connect to the instance but verify its certificate against the service name."""
        host_params: Any
        options: Any
        host_params, options = super().build_connection_pool_key_attributes(request, verify, cert)
        if isinstance(request, _InstanceRequest):
            if host_params["scheme"] == "https":
                options["server_hostname"] = host_params["host"].rstrip(".")
            address, port = request.destination
            host_params.update(host=address, port=port or host_params["port"])
        return host_params, options


class _Retries:
    """Applies the adapter's `max_retries` to one request across instances, within the overall limit on attempts."""

    def __init__(self, retry: Retry, request: requests.PreparedRequest) -> None:
        self._retry_state = retry
        self._method = request.method or ""
        self._url = request.path_url

    def after_failure(self, error: Exception, attempts: Attempts) -> bool:
        """Return whether to retry the request after a transport error."""
        reason = error.args[0] if error.args else error
        reason = reason.reason if isinstance(reason, failures.MaxRetryError) else reason
        if not isinstance(error, requests.ConnectionError | requests.ReadTimeout) or _is_connect_failure(reason):
            return attempts.advance(was_connected=False)
        methods = self._retry_state.allowed_methods
        is_wanted = (not methods or self._method in methods) and self._consume_retry(error=reason)
        if isinstance(error, requests.ReadTimeout) and not is_wanted:
            return False
        should_retry = attempts.advance(was_connected=True, is_wanted=is_wanted)
        if should_retry and is_wanted:
            self._retry_state.sleep()
        return should_retry

    def after_answer(self, response: requests.Response, attempts: Attempts) -> bool:
        """Return whether to retry the request because of its response status. Raises RetryError as requests does."""
        if not self._retry_state.is_retry(
            self._method, response.status_code, bool(response.headers.get("Retry-After"))
        ):
            return False
        if self._consume_retry(response=response.raw) and attempts.advance(was_connected=True, is_wanted=True):
            response.close()
            self._retry_state.sleep(response.raw)
            return True
        if self._retry_state.raise_on_status:
            response.close()
            text = f"{response.url}: too many {response.status_code} error responses"
            raise requests.exceptions.RetryError(text, request=response.request)
        return False

    def _consume_retry(self, **cause: Any) -> bool:
        """Use up one retry. Returns False if no more retries are allowed."""
        try:
            self._retry_state = self._retry_state.increment(self._method, self._url, **cause)
        except failures.HTTPError, OSError:  # MaxRetryError, or the cause itself
            return False
        return True


def _is_timeout(error: Exception) -> bool:
    """Return whether the instance stopped reading or responding. requests reports the former as a broken connection."""
    causes = getattr(error.args[0], "args", ()) if error.args else ()
    return isinstance(error, requests.ReadTimeout) or any(isinstance(cause, TimeoutError) for cause in causes)


def _is_connect_failure(reason: Any) -> bool:
    """Return whether the failure happened before the request was sent.

    This inspects the traceback, because urllib3 reports a failed TLS handshake like a failed read.
    """
    if isinstance(reason, failures.NewConnectionError | failures.ConnectTimeoutError):
        return True
    causes = [reason.__context__] if isinstance(reason, failures.ReadTimeoutError) else getattr(reason, "args", ())
    tracebacks = (cause.__traceback__ for cause in causes if isinstance(cause, BaseException))
    return any(frame.f_code.co_name == "do_handshake" for trace in tracebacks for frame, _ in walk_tb(trace))
