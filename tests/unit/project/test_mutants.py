"""The table of mutants fits the code, and the tests notice each of them."""

import os
import resource
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.mutations import MUTANTS, SUITES
from tests.support.releases import has_changed
from tests.support.tiers import long_marks

ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_mutant_changes_one_location_and_compiles(mutant):
    text = (ROOT / "pyconsul_agent" / mutant.file).read_text(encoding="utf-8")
    assert text.count(mutant.old) == 1
    compile(text.replace(mutant.old, mutant.new), mutant.file, "exec")


@pytest.mark.gate
@pytest.mark.heavy
def test_no_mutant_uses_an_undefined_name(tmp_path):
    """Such a mutant raises NameError instead of causing the fault that it is named after."""
    for mutant in MUTANTS:
        text = (ROOT / "pyconsul_agent" / mutant.file).read_text(encoding="utf-8")
        (tmp_path / f"{mutant.name}.py").write_text(text.replace(mutant.old, mutant.new), encoding="utf-8")
    command = [sys.executable, "-m", "ruff", "check", "--no-cache", "--select=F821", str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_every_mutant_has_name_and_test_suite():
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS) >= 30
    assert len(CI_MUTANTS) == len(IN_CI)
    for mutant in MUTANTS:
        assert all((ROOT / "tests" / "unit" / f"{file}.py").exists() for file in SUITES[mutant.suite])


PROCESSOR_S = 300
"""A mutant that makes the tests go round for ever is noticed too. Counted in processor time: a busy machine, on which
healthy tests take long, proves nothing."""


TIMEOUT_S = 1800


def limit_cpu_time() -> None:
    """In the child: an end to its processor time."""
    resource.setrlimit(resource.RLIMIT_CPU, (PROCESSOR_S, PROCESSOR_S + 5))


IN_CI = (
    "two_votes_in_a_term",
    "lost_write_acknowledged",
    "plain_write_frees_a_lock",
    "reply_kept_across_a_restore",
    "term_not_persisted",
)
"""Their suites are quick."""
CI_MUTANTS = [mutant for mutant in MUTANTS if mutant.name in IN_CI]


def run_suite(suite, folder, mutant=None):
    """pytest's exit code and output for a suite, on a copy of the package with the mutant in it."""
    for entry in ROOT.iterdir():
        if entry.name not in ("pyconsul_agent", ".git", ".hypothesis"):
            (folder / entry.name).symlink_to(entry)
    shutil.copytree(ROOT / "pyconsul_agent", folder / "pyconsul_agent")
    if mutant:
        path = folder / "pyconsul_agent" / mutant.file
        path.write_text(path.read_text(encoding="utf-8").replace(mutant.old, mutant.new), encoding="utf-8")
    files = [os.path.normpath(f"tests/unit/{file}.py") for file in SUITES[suite]]
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    env |= {"PYTHONPATH": str(folder), "HYPOTHESIS_STORAGE_DIRECTORY": str(folder / ".hypothesis")}
    try:
        done = subprocess.run(
            [sys.executable, "-m", "pytest", "-x", "--tb=line", *files], cwd=folder, env=env, timeout=TIMEOUT_S,
            stdin=subprocess.DEVNULL, capture_output=True, text=True, preexec_fn=limit_cpu_time,
        )  # fmt: skip
    finally:
        shutil.rmtree(folder)
    return done.returncode, (done.stdout + done.stderr)[-3000:]


def tier_of(mutants):
    """The marks of a test that is needed for any of these mutants."""
    if any(mutant in CI_MUTANTS for mutant in mutants):
        return [pytest.mark.heavy]
    return long_marks(in_release=any(has_changed(f"pyconsul_agent/{mutant.file}") for mutant in mutants))


@pytest.mark.parametrize(
    "suite",
    [pytest.param(suite, marks=tier_of([mutant for mutant in MUTANTS if mutant.suite == suite])) for suite in SUITES],
)
def test_suite_passes_without_mutant(suite, tmp_path):
    """Else its failure would prove nothing."""
    code, output = run_suite(suite, tmp_path)
    assert code == 0, output


@pytest.mark.parametrize(
    "mutant", [pytest.param(mutant, id=mutant.name, marks=tier_of([mutant])) for mutant in MUTANTS]
)
def test_mutant_is_killed(mutant, tmp_path):
    code, output = run_suite(mutant.suite, tmp_path, mutant)
    assert code in (pytest.ExitCode.TESTS_FAILED, -signal.SIGXCPU), output
