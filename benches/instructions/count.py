#!/usr/bin/env python3
"""Counts the user-space instructions that a request costs the leader and a follower of three members.

Times on a shared machine vary by a fifth, which hides small changes. The members run under callgrind instead, and the
clients send in lock step, so that batches hardly depend on the machine's speed. Idle work is subtracted.

Needs valgrind and an idle machine. The recorded counts are those of `cargo build --release`, not of the profile `dist`.
For each workload and role, `--out` gets callgrind's profile, and its functions by cost in a file that ends in `.top`.
"""

import argparse
import json
import os
import random
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

RECORDED = Path(__file__).with_name("counts.json")
TOLERANCE = 0.08
RUNS = 3
KEYS = 2000
LIMITER = (
    "local n=redis.call('incr',KEYS[1]) if n==1 then redis.call('pexpire',KEYS[1],600000) end "
    "return {n,redis.call('pttl',KEYS[1])}"
)
# Under callgrind, everything is fifty times slower. That must neither cause elections nor fill the slow log.
SETTINGS = "--election-timeout-ms 5000 --heartbeat-ms 500 --write-timeout 60s --slowlog-log-slower-than 60000000"
# callgrind counts each byte of a `rep movsb` as an instruction.
TUNABLES = "glibc.cpu.x86_rep_movsb_threshold=1000000000:glibc.cpu.x86_rep_stosb_threshold=1000000000"

# Instructions by function.
Costs = dict[str, float]


class Workload(NamedTuple):
    clients: int
    pipeline: int
    rounds: int
    command: str
    # The member to which the clients connect; 0 is the leader.
    member: int = 0
    # The time between two rounds.
    pause_seconds: float = 0


# Budgets for the leader and a follower, in instructions per request. `--check` enforces only the recorded counts.
#   GET            4,500
#   GET-P16        2,500
#   SET-1        130,000  60,000
#   SET           16,000   6,000
#   SET-P16        6,000   3,000
#   LPUSH-P16      8,000   4,500
#   HSET-P16       8,000   4,500
#   ZADD-P16      11,000   8,000
#   EVALSHA-P16   26,000  22,000
WORKLOADS = {
    "GET": Workload(50, 1, 100, "GET key:{key}"),
    "GET-P16": Workload(20, 16, 40, "GET key:{key}"),
    "SET-1": Workload(1, 1, 300, "SET key:{key} {value}"),
    "SET-1-PAUSED": Workload(1, 1, 200, "SET key:{key} {value}", pause_seconds=0.02),
    "SET": Workload(50, 1, 60, "SET key:{key} {value}"),
    "SET-P16": Workload(20, 16, 30, "SET key:{key} {value}"),
    "LPUSH-P16": Workload(20, 16, 30, "LPUSH list {value}"),
    "HSET-P16": Workload(20, 16, 30, "HSET hash f:{key} {value}"),
    "ZADD-P16": Workload(20, 16, 30, "ZADD zset {score} m:{key}"),
    "EVALSHA-P16": Workload(20, 16, 15, "EVALSHA {sha} 1 rate:{key}"),
    "FORWARD-GET": Workload(50, 1, 60, "GET key:{key}", member=1),
    "FORWARD-SET": Workload(50, 1, 60, "SET key:{key} {value}", member=1),
}
# These counts depend on the machine's speed, so they have no record. It decides the size of a follower's batches, and
# whether a single client's next write comes early enough to carry the commit of the last one.
SIDE_BY_SIDE = {"SET-1", "FORWARD-GET", "FORWARD-SET"}


class Client:
    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=120)
        self.reader = self.socket.makefile("rb")

    def reply(self) -> str:
        """Reads one reply as text. Raises OSError for an error."""
        line = self.reader.readline().decode()
        if line[:1] in ("", "-"):
            raise OSError(line or "the member closed the connection")
        if line[0] == "*":
            return " ".join(self.reply() for _ in range(int(line[1:])))
        if line[0] == "$" and int(line[1:]) >= 0:
            return self.reader.read(int(line[1:]) + 2).decode().strip()
        return line[1:].strip()

    def call(self, *words: str) -> str:
        self.socket.sendall(encode(*words))
        return self.reply()


def encode(*words: str) -> bytes:
    return (f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)).encode()


class Member(NamedTuple):
    port: int
    pid: int
    folder: Path

    def applied(self) -> int:
        return int(re.findall(r"raft_applied:(\d+)", Client(self.port).call("INFO", "raft"))[0])

    def monitor(self, *command: str) -> None:
        subprocess.run(["vgdb", f"--pid={self.pid}", "--max-invoke-ms=0", *command], capture_output=True, check=True)

    def profile(self) -> str:
        """The profile since the last call."""
        self.monitor("dump")
        (path,) = self.folder.glob("profile.*")
        text = path.read_text(errors="replace")
        path.unlink()
        return text


def by_function(profile: str) -> Counter[str]:
    """The instructions of each function, without those of its callees."""
    names: dict[str, str] = {}
    costs: Counter[str] = Counter()
    current, is_call = "", False
    for line in profile.splitlines():
        if found := re.match(r"(c?)fn=\((\d+)\) ?(.*)", line):
            name = names.setdefault(found[2], found[3])
            current = current if found[1] else name
        elif line.startswith("calls="):
            is_call = True
        elif found := re.fullmatch(r"[-+*\d]+ (\d+)", line):
            costs[current] += 0 if is_call else int(found[1])
            is_call = False
    return costs


def wait(what: str, holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 300
    while time.monotonic() < deadline:
        with suppress(OSError):
            if holds():
                return
        time.sleep(0.3)
    sys.exit(f"timed out waiting for {what}; the logs are in the folder of --out")


@contextmanager
def group(binary: Path, first_port: int, out: Path) -> Iterator[list[Member]]:
    """Three members, the leader first."""
    ports = range(first_port, first_port + 3)
    admins = ",".join(f"127.0.0.1:{port + 1000}" for port in ports)
    with ExitStack() as stack:
        members = []
        for port in ports:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            log = stack.enter_context(open(out / f"{port}.log", "w"))
            command = ["valgrind", "-q", "--tool=callgrind", "--fair-sched=yes", "--instr-atstart=no"]
            command += [f"--callgrind-out-file={folder}/profile", str(binary), "serve", *SETTINGS.split()]
            command += ["--initial-members", admins, "--port", str(port), "--dir", f"{folder}/data"]
            env = os.environ | {"GLIBC_TUNABLES": TUNABLES}
            process = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log, env=env))
            stack.callback(process.kill)
            members.append(Member(port, process.pid, folder))
        wait("the first writes", lambda: all(Client(port).call("SET", "ready", "1") == "OK" for port in ports))
        members.sort(key=lambda member: not Client(member.port).call("ROLE").startswith("master"))
        wait("three voters", lambda: "raft_voters:3" in Client(members[0].port).call("INFO", "raft"))
        for member in members:
            member.monitor("instrumentation", "on")
        yield members


def load(clients: list[Client], workload: Workload, sha: str, rng: random.Random) -> None:
    def request() -> bytes:
        key, score = f"{rng.randrange(KEYS):012}", rng.randrange(10**6)
        return encode(*workload.command.format(key=key, value="x" * 100, score=score, sha=sha).split())

    rounds = [[b"".join(request() for _ in range(workload.pipeline)) for _ in clients] for _ in range(workload.rounds)]
    for pipelines in rounds:
        for client, pipeline in zip(clients, pipelines, strict=True):
            client.socket.sendall(pipeline)
        for client in clients:
            for _ in range(workload.pipeline):
                client.reply()
        time.sleep(workload.pause_seconds)


def profiled(members: list[Member], work: Callable[..., None], *args: object) -> list[tuple[str, float]]:
    """Each member's profile of some work, and the seconds that it covers."""
    wait("the followers", lambda: len({member.applied() for member in members}) == 1)
    starts = []
    for member in members:
        member.monitor("zero")
        starts.append(time.monotonic())
    work(*args)
    # Followers apply the last entry later.
    time.sleep(0.2)
    return [(member.profile(), time.monotonic() - start) for member, start in zip(members, starts, strict=True)]


def count(members: list[Member], names: list[str], runs: int, out: Path) -> dict[str, dict[str, int]]:
    """For each workload and role, the median count of the runs."""
    port, rng = members[0].port, random.Random(1)
    sha = Client(port).call("SCRIPT", "LOAD", LIMITER)
    load([Client(port)], WORKLOADS["SET"]._replace(pipeline=200), sha, rng)
    idle = [(by_function(profile), seconds) for profile, seconds in profiled(members, time.sleep, 5)]
    counts = {}
    for name in names:
        workload = WORKLOADS[name]
        clients = [Client(members[workload.member].port) for _ in range(workload.clients)]
        requests = workload.clients * workload.pipeline * workload.rounds
        totals: dict[str, list[float]] = {"leader": []} if name.startswith("GET") else {"leader": [], "follower": []}
        for _ in range(runs):
            # Each run begins with collections of the same size.
            Client(port).call("DEL", "list", "hash", "zset")
            load(clients, workload._replace(rounds=workload.rounds // 3), sha, rng)
            results: list[tuple[float, str, Costs]] = []
            profiles = profiled(members, load, clients, workload, sha, rng)
            for (profile, seconds), (rest, rested) in zip(profiles, idle, strict=True):
                busy = by_function(profile)
                costs = {function: (busy[function] - rest[function] * seconds / rested) / requests for function in busy}
                results.append((sum(costs.values()), profile, costs))
            for role, (total, profile, costs) in zip(totals, [results[0], max(results[1:])], strict=False):
                totals[role].append(total)
                (out / f"{name}.{role}").write_text(profile)
                ranked = sorted(costs, key=costs.__getitem__, reverse=True)
                (out / f"{name}.{role}.top").write_text("".join(f"{costs[each]:.0f} {each}\n" for each in ranked))
        counts[name] = {role: round(statistics.median(each)) for role, each in totals.items()}
        shown = (f"{role} {counts[name][role]:6} ({min(each):.0f} to {max(each):.0f})" for role, each in totals.items())
        print(f"{name:12}", *(f"{text:36}" for text in shown), flush=True)
    return counts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path, help="a release build of quorate")
    parser.add_argument("--workload", action="append", choices=WORKLOADS, help="count only this one; repeatable")
    parser.add_argument("--once", action="store_true", help=f"count one run instead of the median of {RUNS}")
    parser.add_argument("--port", type=int, default=7341, help="the first of three client ports")
    parser.add_argument("--out", type=Path, default=Path("target/instructions"), help="folder for profiles and logs")
    action = parser.add_mutually_exclusive_group()
    action.add_argument("--check", action="store_true", help=f"fail if a count is {TOLERANCE:.0%}% above its record")
    action.add_argument("--record", action="store_true", help=f"write the counts to {RECORDED.name}")
    options = parser.parse_args()
    options.out.mkdir(parents=True, exist_ok=True)
    with group(options.binary, options.port, options.out) as members:
        counts = count(members, options.workload or list(WORKLOADS), 1 if options.once else RUNS, options.out)

    counts = {name: roles for name, roles in counts.items() if name not in SIDE_BY_SIDE}
    recorded = json.loads(RECORDED.read_text())
    if options.record:
        RECORDED.write_text(json.dumps(recorded | counts, indent=2) + "\n")
    if options.check:
        rows = [(name, role, now, recorded[name][role]) for name in counts for role, now in counts[name].items()]
        worse = [f"{name}, {role}: {now}, not {was}" for name, role, now, was in rows if now > was * (1 + TOLERANCE)]
        if worse:
            sys.exit("\n".join([*worse, f"Find the cause in {options.out}, or accept the cost with --record."]))


if __name__ == "__main__":
    main()
