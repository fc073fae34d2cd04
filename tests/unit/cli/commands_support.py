"""What test_commands.py shares with other tests."""

import io

from pyconsul_agent.cli.main import main
from pyconsul_agent.env.real import real_env
from tests.unit.cli.golden_support import server


def run_command(arguments, answer=lambda *_: (200, None), stdin=b"", *, is_terminal=False, **environ):
    """(exit code, output, errors, requests) of a run against a server with these answers."""
    out, err, requests = io.StringIO(), io.StringIO(), []
    err.isatty = lambda: is_terminal

    def noted(method, target, body, headers):
        requests.append((method, target, body))
        return answer(method, target, body, headers)

    with server(noted) as address:
        code = main(
            arguments, out=out, err=err, stdin=io.BytesIO(stdin), environ={"CONSUL_HTTP_ADDR": address, **environ},
            make_env=real_env,
        )  # fmt: skip
    return code, out.getvalue(), err.getvalue(), requests
