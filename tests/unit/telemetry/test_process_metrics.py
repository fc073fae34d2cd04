"""Prometheus's standard process metrics describe this process."""

import os
import time

from pyconsul_agent.env.process_stats import RealHost
from pyconsul_agent.telemetry.prometheus import PROCESS_METRICS, render_process
from tests.support.platforms import needs_proc


@needs_proc
def test_process_metrics_are_current():
    host = RealHost()
    before = host.resources()
    with open(os.devnull):
        after = host.resources()
    assert before.keys() == PROCESS_METRICS.keys()
    assert after["open_fds"] == before["open_fds"] + 1 < after["max_fds"]
    assert after["cpu_seconds_total"] > before["cpu_seconds_total"]
    assert time.time() - 86400 < after["start_time_seconds"] == before["start_time_seconds"] < time.time()


def test_unknown_process_metrics_are_left_out():
    lines = render_process({"cpu_seconds_total": 1.5}).splitlines()
    assert lines[1:] == ["# TYPE process_cpu_seconds_total counter", "process_cpu_seconds_total 1.5"]
