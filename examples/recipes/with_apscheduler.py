"""Runs APScheduler on one host at a time. Start `python with_apscheduler.py` on every host."""

import os
import threading
import time
from datetime import UTC, datetime

from apscheduler.schedulers.background import BackgroundScheduler

from pyconsul_agent import sync

SCHEDULE_START = datetime(2000, 1, 1, tzinfo=UTC)
"""Intervals count from this time. By default they would start again with each term, and a long one might never end."""


def report(election: sync.Election) -> None:
    """Run an example job. A real job would pass the fencing token to the store that it writes to."""
    token = election.fencing_token
    if not token:  # this host lost leadership after the job was queued
        return
    began = time.time()
    time.sleep(0.2)
    print(f"report pid={os.getpid()} token={token} began={began} ended={time.time()}", flush=True)


class Jobs:
    """Runs a new scheduler each time this host becomes the leader."""

    def __init__(self, consul: sync.Consul) -> None:
        self.scheduler = BackgroundScheduler()
        self.election = consul.election("reports", on_elected=self.start, on_lost=self.stop)

    def start(self) -> None:
        self.scheduler = BackgroundScheduler()  # a scheduler cannot be reused after shutdown
        self.scheduler.add_job(report, "interval", seconds=0.25, start_date=SCHEDULE_START, args=[self.election])
        self.scheduler.start()

    def stop(self) -> None:
        """Wait for running jobs. The election lets another host take over only after this has returned."""
        if self.scheduler.running:
            self.scheduler.shutdown(wait=True)


if __name__ == "__main__":
    with sync.Consul() as consul, Jobs(consul).election:
        threading.Event().wait()
