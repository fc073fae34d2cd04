"""`python -m pyconsul_agent`, and the installed programs: the command line."""

import _signal  # type: ignore[import-not-found]
import atexit
import gc

# While modules are still being imported, an interrupt ends the process as it ends any other program.
if _signal.getsignal(_signal.SIGINT) is _signal.default_int_handler:
    _signal.signal(_signal.SIGINT, _signal.SIG_DFL)

gc.set_threshold(100_000)  # a short command ends before its first collection; an agent sets its own
atexit.register(gc.freeze)  # and without the last one, which is a tenth of its time

from pyconsul_agent.cli.main import main  # noqa: E402

if __name__ == "__main__":
    raise SystemExit(main())
