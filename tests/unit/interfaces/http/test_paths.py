"""One reading of a path, whatever its spelling: for routing, for blocks, for the redirect."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyconsul_agent.acl.access import ANYONE
from pyconsul_agent.interfaces.http.server.message import Response
from pyconsul_agent.interfaces.http.server.pipeline import Pipeline, Rules, clean_path
from pyconsul_agent.interfaces.http.server.routes import Route, RouteTable
from tests.support.raft_cluster import Recorder


async def empty_handler(request):
    return Response()


def pipeline(**rules):
    table = RouteTable(
        [
            Route("/v1/kv/", (("GET", empty_handler),), ANYONE, keeps_slashes=False),
            Route("/v1/agent/self", (("GET", empty_handler),), ANYONE),
            Route("/v1/agent/service/", (("GET", empty_handler),), ANYONE),
        ]
    )
    return Pipeline(table, Rules(**rules), Recorder())


@pytest.mark.parametrize(
    ("target", "location"),
    [
        ("/v1/kv/a/../b", "/v1/kv/b"),
        ("/v1/kv/a%2f%2e%2e%2fb", "/v1/kv/b"),
        ("/v1/kv/a//b?x=1", "/v1/kv/a/b?x=1"),
        ("/ui/../../etc/passwd", "/etc/passwd"),
        ("//evil.example/..", "/"),
        ("//evil.example/x", "/evil.example/x"),
        ("http://evil.example//x", "/x"),
        ("/v1/kv", "/v1/kv/"),
        ("/v1/kv/a%2F%2Fb", "/v1/kv/a/b"),
        ("/v1/agent/service/a//b", "/v1/agent/service/a/b"),
        ("/v1/agent/service/a%2F%2F..%2Fb", "/v1/agent/service/b"),
        ("/v1/agent%2F%2Fservice/a", "/v1/agent/service/a"),
        ("/v1//kv/%0d%0aSet-Cookie:x", None),
    ],
)
def test_noncanonical_paths_redirect_locally(target, location):
    result = pipeline().locate(target, "GET")
    assert isinstance(result, Response)
    assert (result.status, result.headers.get("Location")) == ((301, location) if location else (400, None))


def test_id_may_contain_encoded_slashes():
    location = pipeline().locate("/v1/agent/service/http%3A%2F%2F10.0.0.1%3A80%2Fapi", "GET")
    assert (location.path, location.route.pattern) == ("/v1/agent/service/http://10.0.0.1:80/api", "/v1/agent/service/")


def test_encoded_slash_is_decoded_for_routing_and_blocking():
    rules = pipeline(block_endpoints=("/v1/agent",))
    for target in ("/v1/agent/self", "/v1/agent%2Fself", "/%76%31/agent/self"):
        location = rules.locate(target, "GET")
        assert location.route.pattern == "/v1/agent/self"
        assert rules.refuse(location, "GET", "10.0.0.1").status == 403
    assert rules.locate("/v1/AGENT/self", "GET").route is None


@given(st.text(st.sampled_from("/.%20fFeEa?#\\:@\udcff é"), max_size=30))
def test_redirects_never_leave_host(text):
    result = pipeline(filter_unprintable=False).locate("/" + text, "GET")
    if isinstance(result, Response) and result.status == 301:
        location = result.headers["Location"]
        assert location.startswith("/")
        assert not location.startswith(("//", "/\\"))
        assert not set(location) & set('\r\n\0<>"')
    elif not isinstance(result, Response):
        assert clean_path(result.path) == result.path
