"""The pins of the clients that are driven against us, and their installation."""

import json
import re
from pathlib import Path

import pytest

from conformance.clients import installs
from conformance.clients.installs import HERE
from tests.support.programs import Missing


@pytest.mark.parametrize("name", ["py-consul", "python-consul", "ansible"])
def test_python_pins_have_version_and_hashes_but_no_host(name):
    text = (HERE / f"requirements-{name}.txt").read_text()
    assert "://" not in text
    pins = re.split(r"\n(?=\S)", text.strip())
    assert any(pin.startswith(f"{name}==") for pin in pins)
    for pin in pins:
        assert re.match(r"[a-z0-9-]+==[0-9.]+(post\d+)? \\\n +--hash=sha256:[0-9a-f]{64}", pin), pin


def test_npm_pins_have_version_and_digest_but_no_host():
    text = (HERE / "package-lock.json").read_text()
    assert "://" not in text
    packages = json.loads(text)["packages"]
    assert packages.pop("")["dependencies"] == json.loads((HERE / "package.json").read_text())["dependencies"]
    assert "node_modules/consul" in packages
    for package in packages.values():
        assert package["integrity"].startswith("sha512-")
        assert "resolved" not in package


def test_install_is_cached_by_pins(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    pins, install_dirs = tmp_path / "pins", []
    pins.write_text("a==1")

    def install(folder: Path) -> None:
        install_dirs.append(folder)

    first = installs.ensure_installed("a", (pins,), install)
    assert installs.ensure_installed("a", (pins,), install) == first
    pins.write_text("a==2")
    assert installs.ensure_installed("a", (pins,), install) != first
    assert len(install_dirs) == 2


def test_interrupted_install_is_redone(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    pins, install_dirs = tmp_path / "pins", []
    pins.write_text("a==1")

    def install(folder: Path) -> None:
        install_dirs.append(folder)
        if len(install_dirs) == 1:
            raise Missing("no registry")

    with pytest.raises(Missing):
        installs.ensure_installed("a", (pins,), install)
    installs.ensure_installed("a", (pins,), install)
    installs.ensure_installed("a", (pins,), install)
    assert len(install_dirs) == 2
