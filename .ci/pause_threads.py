#!/usr/bin/env python3
"""Runs tests, and meanwhile pauses single threads of the members that they start, to find races.

    .ci/pause_threads.py SEED COMMAND...

A busy machine can take the CPU from any thread at any instruction, but seldom does. This program does it all the time,
with ptrace, to one thread at a time. It touches only `quorate serve` processes below COMMAND, and none that is stopped
or traced. Every signal still reaches its member. As after SIGCONT, a system call that waits may fail with EINTR.

The seed selects the choices, but cannot replay a run: the scheduler decides which threads there are to choose from.
A test that attaches strace to a running member fails if a thread is paused just then, so leave those tests out.

The exit status is that of COMMAND. It is 1 if COMMAND passed without a pause, and 77 if ptrace is not permitted.
"""

import contextlib
import ctypes
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

COULD_NOT_RUN = 77

# From <linux/ptrace.h> and <linux/wait.h>.
PTRACE_DETACH = 17
PTRACE_SEIZE = 0x4206
PTRACE_INTERRUPT = 0x4207
PTRACE_EVENT_STOP = 128
WAIT_NOTHREAD = 0x20000000
WAIT_ALL = 0x40000000

# Half of the pauses take less than 10 ms, and one in thirty more than 60 ms.
MEDIAN_PAUSE_SECONDS = 0.01
LONGEST_PAUSE_SECONDS = 0.2
# How often a member without a running thread gets a pause anyway. That only delays the thread's next wake-up.
IDLE_CHANCE = 0.05
# The part of one core that this program may use.
CPU_SHARE = 0.04
MEMBER_LIST_SECONDS = 0.25

LIBC = ctypes.CDLL(None, use_errno=True)
LIBC.ptrace.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p]
LIBC.ptrace.restype = ctypes.c_long


@dataclass(frozen=True)
class Member:
    pid: int
    parent: int


@dataclass(frozen=True)
class Thread:
    tid: int
    is_running: bool


@dataclass
class Totals:
    pauses: int = 0
    of_running_threads: int = 0
    seconds: float = 0.0


def ptrace(request: int, tid: int, data: int = 0) -> bool:
    return bool(LIBC.ptrace(request, tid, None, data) == 0)


def read_proc(path: str) -> bytes:
    """The content of a file in /proc, which is empty if its process or thread has ended."""
    try:
        with open(f"/proc/{path}", "rb", buffering=0) as file:
            return file.read()
    except OSError:
        return b""


def thread_ids(pid: int) -> list[int]:
    try:
        return [int(name) for name in os.listdir(f"/proc/{pid}/task")]
    except OSError:
        return []


def is_member(pid: int) -> bool:
    program, *arguments = read_proc(f"{pid}/cmdline").split(b"\0")
    return os.path.basename(program).startswith(b"quorate") and arguments[:1] == [b"serve"]


def members_below(parent: int) -> Iterator[Member]:
    for tid in thread_ids(parent):
        for child in map(int, read_proc(f"{parent}/task/{tid}/children").split()):
            if is_member(child):
                yield Member(child, parent)
            else:
                yield from members_below(child)


def may_touch(member: Member) -> bool:
    status = read_proc(f"{member.pid}/status")
    # With another parent, the process id may belong to a stranger by now.
    is_ours = b"\nPPid:\t%d\n" % member.parent in status
    return is_ours and b"\nTracerPid:\t0\n" in status


def choose_thread(member: Member, rng: random.Random) -> Thread | None:
    if not may_touch(member):
        return None

    # The state follows the thread's name, which may contain anything.
    stats = {tid: read_proc(f"{member.pid}/task/{tid}/stat") for tid in thread_ids(member.pid)}
    states = {tid: stat.rpartition(b") ")[2][:1] for tid, stat in stats.items()}
    if b"T" in states.values() or b"t" in states.values():
        return None

    running = [tid for tid, state in states.items() if state == b"R"]
    if running:
        return Thread(rng.choice(running), is_running=True)

    idle = [tid for tid, state in states.items() if state == b"S"]
    if idle and rng.random() < IDLE_CHANCE:
        return Thread(rng.choice(idle), is_running=False)
    return None


def next_stop() -> tuple[int, int] | None:
    """The id and wait status of the traced thread once it stops, or None once it has ended.

    This waits for any id, because `exec` changes the id of a thread. COMMAND is the child of another thread.
    """
    try:
        tid, status = os.waitpid(-1, WAIT_ALL | WAIT_NOTHREAD)
    except ChildProcessError:
        return None
    return (tid, status) if os.WIFSTOPPED(status) else None


def release(tid: int, pending_signal: int = 0) -> None:
    # Only a thread that was killed meanwhile cannot be detached. Its parent sees the end after its tracer has.
    if not ptrace(PTRACE_DETACH, tid, pending_signal):
        next_stop()


def pause(tid: int, seconds: float) -> bool:
    """Pauses a thread, unless it ends or gets a signal first. Returns whether it was paused."""
    if not ptrace(PTRACE_SEIZE, tid):
        return False

    ptrace(PTRACE_INTERRUPT, tid)
    stop = next_stop()
    if stop is None:
        return False

    tid, status = stop
    if status >> 16 != PTRACE_EVENT_STOP:
        # The thread was about to handle this signal, which is lost unless its tracer passes it on.
        release(tid, os.WSTOPSIG(status))
        return False
    if os.WSTOPSIG(status) != signal.SIGTRAP:
        # The whole process is stopping. The kernel keeps the thread stopped after the release.
        release(tid)
        return False

    time.sleep(seconds)
    release(tid)
    return True


def pause_until(done: threading.Event, command_pid: int, rng: random.Random) -> Totals:
    totals = Totals()
    members: list[Member] = []
    next_listing = 0.0

    while not done.is_set():
        cpu_before = time.thread_time()
        if time.monotonic() >= next_listing:
            members = list(members_below(command_pid))
            next_listing = time.monotonic() + MEMBER_LIST_SECONDS

        thread = choose_thread(rng.choice(members), rng) if members else None
        seconds = min(MEDIAN_PAUSE_SECONDS * rng.lognormvariate(0, 1), LONGEST_PAUSE_SECONDS)
        if thread and pause(thread.tid, seconds):
            totals.pauses += 1
            totals.of_running_threads += thread.is_running
            totals.seconds += seconds

        done.wait((time.thread_time() - cpu_before) / CPU_SHARE if members else MEMBER_LIST_SECONDS)
    return totals


def why_ptrace_fails() -> str | None:
    # The probe ends when its input is closed.
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as probe:
        return None if ptrace(PTRACE_SEIZE, probe.pid) else os.strerror(ctypes.get_errno())


def main() -> int:
    if len(sys.argv) < 3 or not sys.argv[1].isdecimal():
        print("usage: .ci/pause_threads.py SEED COMMAND...", file=sys.stderr)
        return 2
    seed = int(sys.argv[1])

    if reason := why_ptrace_fails():
        print(f"pausing threads: NOT RUN, because ptrace fails: {reason}")
        return COULD_NOT_RUN

    try:
        command = subprocess.Popen(sys.argv[2:])
    except OSError as error:
        print(f"cannot start the command: {error}", file=sys.stderr)
        return 127
    signal.signal(signal.SIGTERM, lambda number, _frame: command.send_signal(number))

    done = threading.Event()
    with ThreadPoolExecutor(max_workers=1) as executor:
        pausing = executor.submit(pause_until, done, command.pid, random.Random(seed))
        # The terminal sends Ctrl-C to the command too.
        with contextlib.suppress(KeyboardInterrupt):
            command.wait()
        done.set()
    status = command.wait()

    totals = pausing.result()
    print(
        f"{totals.pauses} pauses with seed {seed}, {totals.of_running_threads} of them of running threads: "
        f"{totals.seconds:.1f} s in all, for {time.process_time():.1f} s of CPU time"
    )
    if status == 0 and totals.pauses == 0:
        print("no thread was paused, so this run shows nothing: choose tests that start members", file=sys.stderr)
        return 1
    # Like a shell, for a command that a signal has ended.
    return status if status >= 0 else 128 - status


if __name__ == "__main__":
    sys.exit(main())
