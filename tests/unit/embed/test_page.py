"""Every program on the pages for Python programs runs."""

import re
from pathlib import Path

import pytest

DOCS = Path(__file__).resolve().parents[3] / "docs" / "guides"
PROGRAMS = [
    pytest.param(program, id=f"{page}-{number}")
    for page in (
        "embedded-agents",
        "python-client",
        "python-discovery",
        "python-settings",
        "python-locks",
        "history",
        "from-py-consul",
    )
    for number, program in enumerate(
        re.findall(r"^```python\n(.*?)^```$", (DOCS / f"{page}.md").read_text(), flags=re.MULTILINE | re.DOTALL), 1
    )
]


@pytest.mark.parametrize("program", PROGRAMS)
def test_documented_program_runs(program):
    exec(compile(program, "docs", "exec"), {"__name__": "__main__"})  # the pages are ours
