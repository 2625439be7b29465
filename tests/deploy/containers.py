"""Three full caches in control groups of 1.25 × maxmemory + 150 MB, which the kernel must never kill.

`.ci/long containers` runs this file, and CONTRIBUTING.md lists its variables. TMPDIR must be on a disk, because the
kernel counts a file in tmpfs as memory of its writer.
"""

import itertools
import os
import signal
import sys
import time
import unittest
import urllib.request
from pathlib import Path

from cache_load import MB, Load
from control_groups import Unavailable, counter, limited_groups
from slow_store import SlowStore

from common import TIMEOUT, Case, get

# The exit status by which `.ci/long` knows that a step could not run.
NOT_RUN = 77

SECONDS = int(os.environ.get("CONTAINERS_SECONDS", 600))
MAXMEMORY_MB = int(os.environ.get("CONTAINERS_MAXMEMORY_MB", 1024))
LIMIT_MB = (MAXMEMORY_MB * 5 + 3) // 4 + 150

FIRST_VALUE_BYTES = 2000
# One for each round. Large values do not fit into the gaps that small ones leave.
VALUE_BYTES = [100_000, 1000, 1_000_000, 5000, 30_000]
WRITTEN_MB_PER_SECOND = 12
# Clients replace much of the data while the store takes one backup.
STORED_MB_PER_SECOND = MAXMEMORY_MB / 45
PATIENCE_SECONDS = 900
PROGRESS_SECONDS = 15

DATA = 'memory_account_bytes{account="data"}'
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def metrics(host):
    with OPENER.open(f"http://{host}:8001/metrics", timeout=TIMEOUT) as response:
        lines = [line.rsplit(" ", 1) for line in response.read().decode().splitlines() if line.startswith("quorate_")]
    return {name.removeprefix("quorate_"): float(value) for name, value in lines}


class Containers(Case):
    limit_seconds = SECONDS + Case.limit_seconds

    def setUp(self):
        super().setUp()
        self.members = self.hosts[:3]
        try:
            self.groups = self.enterContext(limited_groups(self.members, LIMIT_MB * MB))
        except Unavailable as reason:
            print(f"members in control groups: NOT RUN, because {reason}")
            self.skipTest(str(reason))

        self.store = self.enterContext(SlowStore(self.hosts[4], STORED_MB_PER_SECOND * MB))
        self.load = Load(MAXMEMORY_MB)
        self.peaks_mb = dict.fromkeys(self.members, 0)
        self.data_samples = []
        self.floor = 0
        self.began = self.reported = time.monotonic()

    def spawn(self, host, *command):
        super().spawn(host, *self.groups[host].launcher(), *command, **self.store.variables)

    def start(self, host):
        settings = {
            "maxmemory": f"{MAXMEMORY_MB}mb",
            "maxmemory-policy": "allkeys-lru",
            "backup-dir": "s3://bucket/backups",
            # The members and their clients share the cores and the disk of one machine.
            "election-timeout-ms": 1000,
            # At the full size, these are the defaults.
            "checkpoint-log-bytes": MAXMEMORY_MB * MB // 4,
            "segment-bytes": MAXMEMORY_MB * MB // 16,
            "keep-log-bytes": MAXMEMORY_MB * MB // 32,
        }
        self.serve(host, *(f"--{name}={value}" for name, value in settings.items()))

    def report(self, text):
        self.reported = time.monotonic()
        peaks = ", ".join(map(str, self.peaks_mb.values()))
        print(f"{self.reported - self.began:4.0f} s  resident peaks {peaks} of {LIMIT_MB} MB  {text}", flush=True)

    def fail_with_logs(self, text):
        logs = "".join(f"\n== {log.name}\n{log.read_text()[-2000:]}" for log in sorted(self.dir.glob("*.log")))
        raise AssertionError(f"{text}\nerrors of clients: {dict(self.load.errors)}{logs}") from None

    def check_processes(self):
        for host, process in self.processes.items():
            status = process.poll()
            if self.groups[host].kills():
                self.fail_with_logs(f"the kernel has killed {host} for memory")
            if status is not None:
                self.fail_with_logs(f"{host} has ended with status {status}")

            # The group's own peak says nothing, because cached files fill the group.
            peak_kb = counter(Path(f"/proc/{process.pid}/status"), "VmHWM:") or 0
            self.peaks_mb[host] = max(self.peaks_mb[host], peak_kb // 1024)

    def check_cluster(self):
        figures = metrics(self.leader)
        self.data_samples.append(figures[DATA])

        # A kill comes first, because it causes the other failures.
        self.check_processes()
        if self.load.errors:
            self.fail_with_logs("clients have got errors")
        if figures["raft_term"] != self.term:
            self.fail_with_logs("there was an election")
        if figures[DATA] < self.floor:
            self.fail_with_logs(f"the cache has {figures[DATA] / MB:.0f} MB, but a floor of {self.floor / MB:.0f} MB")

    def watch_until(self, what, probe):
        deadline = time.monotonic() + PATIENCE_SECONDS
        last_error = None
        while time.monotonic() < deadline:
            try:
                self.check_cluster()
                if probe():
                    return self.report(what)
            except (OSError, KeyError) as error:
                # A member that is starting has no admin port yet, or only some of its metrics.
                last_error = error
                self.check_processes()

            if time.monotonic() > self.reported + PROGRESS_SECONDS:
                self.report(f"{self.load.counts['MB written']} MB are written; waiting until {what}")
            time.sleep(0.5)
        self.fail_with_logs(f"timed out until {what}; last error: {last_error!r}")

    def catch_up(self, host):
        committed = metrics(self.leader)["raft_committed_index"]
        self.watch_until(f"{host} has caught up", lambda: metrics(host)["raft_applied_index"] >= committed)

    def fill(self):
        with self.load.running([self.leader], {self.load.values(FIRST_VALUE_BYTES): 0}):
            self.watch_until("the cache is full", lambda: metrics(self.leader)["evicted_keys_total"])
        for host in self.members:
            self.catch_up(host)

        self.floor = self.data_samples[-1] * 3 / 4
        self.assertGreater(self.floor, MAXMEMORY_MB * MB / 2, "the cache has begun to evict too early")
        self.data_samples.clear()

    def force_snapshot(self, victim):
        self.check_processes()
        self.kill(victim)
        del self.processes[victim]
        missed = metrics(self.leader)["raft_last_log_index"] + 1
        self.watch_until(f"{victim} needs a snapshot", lambda: metrics(self.leader)["raft_purged_index"] > missed)

        self.start(victim)
        self.watch_until(f"{victim} has a snapshot", lambda: metrics(victim)["raft_snapshots_received_total"])
        self.catch_up(victim)
        self.load.counts["snapshots"] += 1

    def completed_backups(self, host):
        figures = metrics(host)
        if figures["backup_failures_total"]:
            self.fail_with_logs(f"a backup of {host} has failed")
        return figures["backups_total"]

    def run_round(self, number, end):
        """Clients replace the data with values of another size, during one backup and the absence of one follower."""
        followers = [host for host in self.members if host != self.leader]
        victim = followers.pop(number % 2)
        survivors = [self.leader, *followers]
        saver = survivors[number % 2]
        value_bytes = VALUE_BYTES[number % len(VALUE_BYTES)]
        self.report(f"round {number + 1}: values of {value_bytes} bytes, a backup on {saver}, kill -9 of {victim}")

        load = self.load
        enough_mb = load.counts["MB written"] + MAXMEMORY_MB
        periods_s = {
            load.values(value_bytes): 1 / WRITTEN_MB_PER_SECOND,
            load.use_kept_keys: 3,
            load.large_reads(): 2,
            load.scripts(): 0.2,
            load.documents(): 0.2,
        }
        with load.running(survivors, periods_s):
            # A member also begins a backup by itself, while the cache fills.
            self.watch_until(f"{saver} can begin a backup", lambda: not metrics(saver)["backup_running"])
            backups = self.completed_backups(saver)
            get(f"http://{saver}:8001/v1/backup", "POST")

            self.force_snapshot(victim)
            self.watch_until("the backup is complete", lambda: self.completed_backups(saver) > backups)
            load.counts["backups"] += 1
            self.watch_until(
                "the values are replaced, or the time is over",
                lambda: load.counts["MB written"] >= enough_mb or time.monotonic() >= end,
            )

        # The next round needs this member for its majority.
        self.catch_up(victim)

    def summarize(self):
        self.report(", ".join(f"{count} {name}" for name, count in self.load.counts.items()))
        for host, group in self.groups.items():
            print(f"{host}: resident peak {self.peaks_mb[host]} of {LIMIT_MB} MB, kills by the kernel: {group.kills()}")
        if self.floor and self.data_samples:
            print(f"least data {min(self.data_samples) / MB:.0f} MB, floor {self.floor / MB:.0f} MB", flush=True)

    def test_no_member_is_killed_for_memory(self):
        self.addCleanup(self.summarize)
        for host in self.members:
            self.start(host)
        self.leader = next(host for host, member in self.healthy().items() if member["role"] == "leader")
        self.term = metrics(self.leader)["raft_term"]
        for host in self.members:
            self.assertEqual(metrics(host)["memory_process_limit_bytes"], LIMIT_MB * MB, "it detects its limit")
        self.report(f"{self.leader} leads")
        self.fill()

        end = time.monotonic() + SECONDS
        for number in itertools.count():
            self.run_round(number, end)
            if time.monotonic() >= end:
                break

        comparison = get(f"http://{self.leader}:8001/v1/check", "POST")
        self.check_cluster()
        self.assertEqual([member["result"] for member in comparison["members"]], ["same"] * 3, comparison)
        self.assertEqual({metrics(host)["raft_term"] for host in self.members}, {self.term})
        self.assertGreater(self.load.counts["oversized reads"], 0)


def interrupt(number, _frame):
    """Unlike KeyboardInterrupt, this error lets unittest stop the members and remove their groups."""
    raise RuntimeError(f"stopped by {signal.Signals(number).name}")


if __name__ == "__main__":
    signal.signal(signal.SIGINT, interrupt)
    signal.signal(signal.SIGTERM, interrupt)
    result = unittest.main(exit=False).result
    if not result.wasSuccessful():
        sys.exit(1)
    sys.exit(NOT_RUN if result.skipped else 0)
