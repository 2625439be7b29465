#!/usr/bin/env python3
"""Measures the pause of writers on the surviving members when the leader is killed, falls silent, or stalls.

Each of three members has a network namespace, and falls silent when its link leaves their bridge.
Needs root and iproute2.
"""

import argparse
import json
import os
import random
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

MEMBERS = (1, 2, 3)
SECRET = "only-for-this-benchmark"
# Until the promises from before a restart have ended, and leaders have spread again.
SETTLE_SECONDS = 6
TIMEOUT_SECONDS = 60


def host(member: int) -> str:
    return f"10.77.0.{member}"


def ip(*commands: str) -> None:
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)


def build_network() -> None:
    Path("/run/netns").mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "none", "/run/netns"], check=True)
    ip("link add hub type bridge", f"address add {host(9)}/24 dev hub", "link set hub up")

    for n in MEMBERS:
        ip(f"netns add m{n}", f"link add v{n} type veth peer name eth netns m{n}", f"link set v{n} master hub up")
        ip(f"-n m{n} address add {host(n)}/24 dev eth", f"-n m{n} link set eth up", f"-n m{n} link set lo up")


def start(args: argparse.Namespace, folder: str, member: int) -> subprocess.Popen[bytes]:
    own, members = host(member), ",".join(f"{host(other)}:8001" for other in MEMBERS)
    flags = f"--initial-members {members} --bind {own} --port 7001 --peer {own}:17001 --admin {own}:8001"
    secrets = f"--secret {SECRET} --admin-token {SECRET} --requirepass {SECRET}"
    if args.witness and member == MEMBERS[-1]:
        flags += " --witness"
    serve = [args.binary, "serve", "--dir", f"{folder}/{member}", *flags.split(), *secrets.split()]
    return subprocess.Popen(["ip", "netns", "exec", f"m{member}", *serve], stderr=subprocess.DEVNULL)


def admin(member: int, path: str, body: dict[str, str] | None = None) -> dict[str, str]:
    headers = {"Authorization": f"Bearer {SECRET}", "Content-Type": "application/json"}
    data = json.dumps(body).encode() if body else None
    request = urllib.request.Request(f"http://{host(member)}:8001{path}", data, headers)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=5) as response:
        return json.load(response)


def role(member: int) -> str | None:
    try:
        return admin(member, "/v1/status")["role"]
    except OSError:
        return None


def settled_leader() -> int:
    for _ in range(TIMEOUT_SECONDS // SETTLE_SECONDS):
        # The random part varies the time since the last heartbeat.
        time.sleep(SETTLE_SECONDS + random.random() / 4)
        roles = [role(member) for member in MEMBERS]
        if (roles.count("leader"), roles.count("follower") + roles.count("witness")) == (1, 2):
            return MEMBERS[roles.index("leader")]
    sys.exit(f"the group does not settle; its roles are {roles}")


def run_on_all(writers: list[socket.socket], command: str) -> float:
    """Returns the seconds until all have their reply. `#` stands for the writer's number."""
    began = time.monotonic()
    for number, writer in enumerate(writers):
        writer.sendall(f"{command.replace('#', str(number))}\r\n".encode())

    for writer in writers:
        if (reply := writer.recv(1000)) != b"+OK\r\n":
            sys.exit(f"a writer got {reply!r}")
    return time.monotonic() - began


def connect(args: argparse.Namespace, survivors: list[str]) -> list[socket.socket]:
    """Connects one writer for each tenant, or six for each shard."""
    count = args.tenants or 6 * args.shards
    writers = [socket.create_connection((survivors[n % 2], 7001), TIMEOUT_SECONDS) for n in range(count)]
    run_on_all(writers, f"AUTH t#.default {SECRET}" if args.tenants else f"AUTH {SECRET}")
    return writers


def measure(args: argparse.Namespace, folder: str, processes: dict[int, subprocess.Popen[bytes]]) -> float:
    leader = settled_leader()
    writers = connect(args, [host(member) for member in MEMBERS if member != leader])
    calm = run_on_all(writers, "SET key:# before")
    time.sleep(args.idle)

    if args.fault == "silence":
        ip(f"link set v{leader} nomaster")
    else:
        processes[leader].send_signal(signal.SIGKILL if args.fault == "kill" else signal.SIGSTOP)
    pause = max(run_on_all(writers, "SET key:# after") for _ in range(3))

    ip(f"link set v{leader} master hub")
    processes[leader].send_signal(signal.SIGCONT)
    if args.fault == "kill":
        processes[leader].wait()
        processes[leader] = start(args, folder, leader)
    print(f"member {leader}: {pause:.3f} s, and {calm:.3f} s without a fault", file=sys.stderr)
    return pause


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("fault", choices=["kill", "silence", "stall"])
    parser.add_argument("--runs", type=int, default=20)
    parser.add_argument("--shards", type=int, default=1)
    parser.add_argument("--witness", action="store_true", help="two copies and a witness instead of three copies")
    parser.add_argument("--tenants", type=int, default=0, help="write to this many tenants instead of default")
    parser.add_argument("--idle", type=float, default=0, help="seconds without requests before the fault")
    parser.add_argument("--unshared", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if not args.unshared:
        os.execvp("unshare", ["unshare", "--net", "--mount", sys.executable, *sys.argv, "--unshared"])

    build_network()
    with tempfile.TemporaryDirectory() as folder:
        processes = {member: start(args, folder, member) for member in MEMBERS}
        try:
            leader = settled_leader()
            if args.shards > 1:
                flags = f"--shards {args.shards} --admin {host(leader)}:8001 --token {SECRET}"
                subprocess.run([args.binary, *f"tenant set default {flags}".split()], check=True)
            for number in range(args.tenants):
                admin(leader, "/v1/tenants", {"name": f"t{number}", "password": SECRET})

            pauses = [measure(args, folder, processes) for _ in range(args.runs)]
        finally:
            for process in processes.values():
                process.kill()
                process.wait()
    print(f"{args.fault}: median {statistics.median(pauses):.3f} s, maximum {max(pauses):.3f} s")


if __name__ == "__main__":
    main()
