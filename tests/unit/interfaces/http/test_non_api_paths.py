"""Paths outside /v1: the web interface, which trusts nobody, and profiles."""

import asyncio
import gzip
import re
from pathlib import Path

import pytest

from pyconsul_agent.aio import inline
from pyconsul_agent.interfaces.http import ui_bundle
from pyconsul_agent.interfaces.http.non_api_paths import NonAPIPaths
from pyconsul_agent.interfaces.http.profiles import PROFILER_BUSY_ERROR, Profiles
from pyconsul_agent.interfaces.http.server.message import Query, Request
from pyconsul_agent.interfaces.http.ui_files import UIFiles

HOSTILE = '"><script>alert(1)</script>'


async def fetch_async(handler, path, method="GET", query="", **headers):
    return await handler(Request(method, path, Query(query), headers, b"", "10.0.0.9"))


def fetch(*question, **kwargs):
    return asyncio.run(fetch_async(*question, **kwargs))


def with_ui(path="/ui/", **options):
    return NonAPIPaths(UIFiles(path, **options))


def asset_links(page):
    """What the page loads, as (path, query)."""
    return [address.split("?") for address in re.findall(r'(?:src|href)="([^"]+)"', page)]


def test_disabled_ui_explains_how_to_enable_it():
    no_ui = NonAPIPaths(None)
    assert fetch(no_ui, "/").status == 200 and fetch(no_ui, "/").body.startswith(b"Consul Agent: UI disabled.")
    assert [fetch(no_ui, path).status for path in ("/uix", "/robots.txt", "/favicon.ico")] == [404] * 3
    for path in ("/ui", "/ui/", "/ui/dc1/services"):
        off = fetch(no_ui, path)
        assert off.status == 404
        assert b"set ui_config.enabled=true" in off.body


def test_all_ui_paths_serve_same_page():
    ui = with_ui()
    page = fetch(ui, "/ui/").body
    for path in ("/ui/dc1/services", f"/ui/{HOSTILE}", "/ui/index.html", "/ui/a/../app.js", "/ui/core/api.js"):
        assert fetch(ui, path, query="x=" + "y").body == page
    assert b"script>alert" not in page
    assert fetch(ui, "/other").status == 404


def test_csp_allows_only_same_origin_scripts():
    page = fetch(with_ui(), "/ui/").body.decode()
    policy = re.search(r'Content-Security-Policy" content="([^"]*)"', page).group(1)
    assert "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'" in policy
    assert "unsafe" not in policy
    assert re.findall(r"<script(?![^>]*src=)", page) == [], "no inline script"
    assert re.findall(r"\son\w+=", page) == [], "no inline handlers"


def test_page_loads_three_cacheable_assets():
    ui = with_ui()
    page = fetch(ui, "/ui/")
    assert not {"Cache-Control", "Last-Modified"} & page.headers.keys(), "so no browser caches it"
    assets = asset_links(page.body.decode())
    assert [path for path, _ in assets] == ["/ui/mark.svg", "/ui/style.css", "/ui/diff.min.js", "/ui/app.js"]
    for path, version in assets:
        response = fetch(ui, path, query=version)
        assert "immutable" in response.headers["Cache-Control"]
        assert response.headers["X-Content-Type-Options"] == "nosniff"
        assert "Cache-Control" not in fetch(ui, path, query="v=old").headers, "another version than asked for"


def test_assets_have_content_type_and_optional_gzip():
    ui = with_ui()
    for name, kind in (("app.js", "text/javascript"), ("style.css", "text/css"), ("mark.svg", "image/svg+xml")):
        uncompressed, compressed = fetch(ui, f"/ui/{name}"), fetch(ui, f"/ui/{name}", **{"accept-encoding": "gzip, br"})
        assert (uncompressed.status, uncompressed.content_type) == (200, f"{kind}; charset=utf-8")
        assert "Content-Encoding" not in uncompressed.headers
        assert compressed.headers["Content-Encoding"] == "gzip"
        assert gzip.decompress(compressed.body) == uncompressed.body


def test_bundler_removes_comments_but_rejects_multiline_template_strings():
    source = "/** One. */\nfunction f(x) {\n  // Two.\n  return `  ${x}`;\n}"
    assert "{\nfunction f(x) {\n  return `  ${x}`;\n}" in ui_bundle.bundle_script("a.js", lambda path: source)
    with pytest.raises(ValueError, match="cannot bundle unsupported syntax: const a = `one"):
        ui_bundle.bundle_script("a.js", lambda path: "const a = `one\n  two`;")


def test_bundler_keeps_exports_of_the_same_name_apart():
    files = {
        "a.js": 'import "./b.js";\nimport { x } from "./c.js";',
        "b.js": "export const x = 1;",
        "c.js": "export const x = 2;",
    }
    script = ui_bundle.bundle_script("a.js", files.__getitem__)
    assert "const $1 = (() => {\nconst x = 2;" in script
    assert "const { x } = $1;" in script


def test_ui_includes_nothing_large_by_accident():
    ui = with_ui()
    files = [
        fetch(ui, f"/ui/{name}", **{"accept-encoding": "gzip"})
        for name in ("", "app.js", "diff.min.js", "style.css", "mark.svg")
    ]
    assert sum(len(file.body) for file in files) < 150_000


@pytest.mark.parametrize("given", ["/consul/", "consul", f"/{HOSTILE}/", "/a/b/", "/"])
def test_custom_content_path_is_escaped(given):
    handler = with_ui(given)
    path = UIFiles(given).content_path
    page = fetch(handler, path).body.decode()
    assert "<script>alert" not in page
    assert "{{" not in page
    if path != "/":
        redirect = fetch(handler, "/")
        assert (redirect.status, redirect.headers["Location"].startswith("/")) == (301, True)
        assert b"<script>" not in redirect.body


def test_ui_settings_are_escaped_in_page():
    page = fetch(
        with_ui(settings={"dashboards": {"service": f"https://a/{HOSTILE}?x={{{{Service.Name}}}}"}}), "/ui/"
    ).body
    assert b"<script>alert" not in page
    assert b"{{Service.Name}}" in page


def test_ui_dir_replaces_builtin_files(tmp_path: Path):
    (tmp_path / "ui" / "static").mkdir(parents=True)
    (tmp_path / "ui" / "index.html").write_text('<a href="{{base}}static/own.js">own</a>')
    (tmp_path / "ui" / "static" / "own.js").write_text("1")
    (tmp_path / "secret").write_text("outside")
    (tmp_path / "ui" / "link").symlink_to(tmp_path / "secret")
    ui = with_ui(folder=str(tmp_path / "ui"))
    page = b'<a href="/ui/static/own.js">own</a>'
    for path in (
        "/ui/",
        "/ui/dc1/services",
        "/ui/../secret",
        "/ui/link",
        "/ui//etc/passwd",
        "/ui/\0",
        "/ui/" + "a" * 999,
    ):
        assert fetch(ui, path).body == page
    script = fetch(ui, "/ui/static/own.js")
    assert (script.body, script.content_type) == (b"1", "text/javascript; charset=utf-8")
    (tmp_path / "ui" / "index.html").unlink()
    assert fetch(ui, "/ui/").status == 404


def test_profiles_need_enable_debug():
    response = fetch(NonAPIPaths(None), "/debug/pprof/heap")
    assert (response.status, response.body) == (404, b"")


def test_task_profile_groups_by_wait_location():
    async def blocked_read():
        await asyncio.Event().wait()

    async def handler():
        await blocked_read()

    async def scenario():
        jobs = [inline.start(asyncio.get_running_loop(), handler()) for _ in range(100)]
        await asyncio.sleep(0)
        text = (await fetch_async(NonAPIPaths(None, Profiles()), "/debug/pprof/goroutine")).body.decode()
        for job in jobs:
            job.cancel()
        await asyncio.wait(jobs)
        return text

    head, group, *_ = asyncio.run(scenario()).split(" @ ")
    assert head == "101 tasks\n100"
    assert group.startswith("request\n") and group.index("in handler") < group.index("in blocked_read")


def test_profiles_report_objects_tasks_and_time():
    async def scenario():
        handler = NonAPIPaths(None, Profiles())
        assert b"objects known" in (await fetch_async(handler, "/debug/pprof/heap")).body
        assert b"tasks" in (await fetch_async(handler, "/debug/pprof/goroutine")).body
        assert b"heap" in (await fetch_async(handler, "/debug/pprof/")).body
        assert (await fetch_async(handler, "/debug/pprof/symbol")).status == 404
        trace = (await fetch_async(handler, "/debug/pprof/trace", query="seconds=300")).stream
        assert await anext(trace) == b"seconds late_ms\n"
        timestamp, late_ms = map(float, (await anext(trace)).split())
        assert timestamp >= 0 and late_ms >= 0
        await trace.aclose()
        running = await fetch_async(handler, "/debug/pprof/profile", query="seconds=0.01")
        second = await fetch_async(handler, "/debug/pprof/profile", query="seconds=0.01")
        first = asyncio.ensure_future(anext(running.stream))
        await asyncio.sleep(0)
        assert (await fetch_async(handler, "/debug/pprof/profile")).body.decode() == PROFILER_BUSY_ERROR
        assert (await anext(second.stream)).decode() == PROFILER_BUSY_ERROR, "asked before the first began"
        assert b"function calls" in await first
        for response in (running, second):
            await response.stream.aclose()
        next_profile = await fetch_async(handler, "/debug/pprof/profile", query="seconds=1")
        await next_profile.stream.aclose()
        last = await fetch_async(handler, "/debug/pprof/profile", query="seconds=1")
        assert last.status == 200, "one that never began blocks none"

    asyncio.run(scenario())


@pytest.mark.parametrize("text", ["x", "-1", "0", "nan", "inf", "301"])
def test_invalid_profile_duration_is_rejected(text):
    assert fetch(NonAPIPaths(None, Profiles()), "/debug/pprof/profile", query=f"seconds={text}").status == 400
