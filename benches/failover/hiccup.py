#!/usr/bin/env python3
"""Counts the elections and the errors of clients when the leader's link drops all packets for a moment.

The members run as in pause.py. Each has clients in its own namespace, which the outage does not separate from it.
Needs root and iproute2.
"""

import argparse
import collections
import ctypes
import os
import random
import socket
import struct
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from pause import MEMBERS, SECRET, TIMEOUT_SECONDS, admin, build_network, host, role, settled_leader, start

# The states of a bridge's port.
DISABLED = 0
FORWARDING = 3
COMMANDS = ("INCR a", "INCR b", "GET a")


@dataclass
class Tally:
    """What the outages of one length have caused."""

    lengths: list[float] = field(default_factory=list)
    terms: list[int] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    waits: list[float] = field(default_factory=lambda: [0])


def set_port(member: int, state: int) -> None:
    """Uses netlink, because starting `bridge` would add milliseconds to the outage."""
    set_link, request_with_ack, protocol_info = 19, 5, 12
    link = struct.pack("BxHiII", socket.AF_BRIDGE, 0, socket.if_nametoindex(f"v{member}"), 0, 0)
    body = link + struct.pack("HHB3x", 5, protocol_info, state)

    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW) as kernel:
        kernel.send(struct.pack("IHHII", 16 + len(body), set_link, request_with_ack, 1, 0) + body)
        if error := struct.unpack_from("i", kernel.recv(1000), 16)[0]:
            sys.exit(f"cannot set the port of member {member}: {os.strerror(-error)}")


def client(member: int, command: str, is_over: threading.Event, tally: Tally) -> None:
    with open(f"/run/netns/m{member}") as namespace:
        if ctypes.CDLL(None).setns(namespace.fileno(), 0):
            sys.exit(f"cannot enter the namespace of member {member}")

    with socket.create_connection((host(member), 7001), TIMEOUT_SECONDS) as connection:
        connection.sendall(f"AUTH {SECRET}\r\n".encode())
        connection.recv(1000)

        while not is_over.wait(0.005):
            began = time.monotonic()
            connection.sendall(f"{command}\r\n".encode())
            reply = connection.recv(1000).decode() or "-disconnected"
            tally.waits.append(time.monotonic() - began)
            if reply.startswith("-"):
                tally.errors.append(reply.split()[0])


def term() -> int:
    return max(int(admin(member, "/v1/status")["term"]) for member in MEMBERS)


def interrupt(milliseconds: int, commands: tuple[str, ...], tally: Tally) -> None:
    leader = next((member for member in MEMBERS if role(member) == "leader"), None) or settled_leader()
    before = term()
    is_over = threading.Event()

    with ThreadPoolExecutor(len(MEMBERS) * len(COMMANDS)) as pool:
        clients = [pool.submit(client, member, command, is_over, tally) for member in MEMBERS for command in commands]
        try:
            time.sleep(0.6 + random.random() / 10)
            began = time.monotonic()
            set_port(leader, DISABLED)
            time.sleep(max(0, began + milliseconds / 1000 - time.monotonic()))
            set_port(leader, FORWARDING)
            tally.lengths.append(time.monotonic() - began)
            time.sleep(1.2)
        finally:
            is_over.set()

    for ended in clients:
        ended.result()
    tally.terms.append(term() - before)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("milliseconds", type=int, nargs="+", help="the lengths of the outages")
    parser.add_argument("--runs", type=int, default=12)
    parser.add_argument("--idle", action="store_true", help="run no clients")
    parser.add_argument("--other", help="another binary for member 3")
    parser.add_argument("--unshared", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if not args.unshared:
        os.execvp("unshare", ["unshare", "--net", "--mount", sys.executable, *sys.argv, "--unshared"])

    build_network()
    binaries = (args.binary, args.binary, args.other or args.binary)
    with tempfile.TemporaryDirectory() as folder:
        processes = [start(binary, folder, member) for member, binary in zip(MEMBERS, binaries, strict=True)]
        try:
            settled_leader()
            for milliseconds in args.milliseconds:
                tally = Tally()
                for _ in range(args.runs):
                    interrupt(milliseconds, () if args.idle else COMMANDS, tally)

                print(
                    f"{milliseconds} ms (at most {max(tally.lengths) * 1000:.0f}): new terms {tally.terms},",
                    f"errors {dict(collections.Counter(tally.errors))}, longest wait {max(tally.waits):.2f} s",
                    flush=True,
                )
        finally:
            for process in processes:
                process.kill()
                process.wait()


if __name__ == "__main__":
    main()
