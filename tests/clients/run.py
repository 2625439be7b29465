"""What the programs for Python share."""

import os
import subprocess
import sys
import threading
import time

from redis import Redis
from redis.backoff import ConstantBackoff
from redis.exceptions import ConnectionError, TimeoutError
from redis.retry import Retry

HOST, PORT = sys.argv[1], int(sys.argv[2])
# The program's own member stays, so no error is tolerated.
STRICT = "--strict" in sys.argv

# The set of the finished jobs.
DONE = "done"

# Producers wait while this many jobs are open.
MAX_OPEN = 100

# Open jobs count as lost once the workers have finished none for this long. Before that, they may only be queued.
IDLE_SECONDS = 45

stopped = threading.Event()
finished = 0


def queue_names():
    """The queues on which the workers wait."""
    return ["high", "low"] if "--two-queues" in sys.argv else ["jobs"]


def start(function):
    """Runs a function on a thread that ends with the program."""
    threading.Thread(target=function, daemon=True).start()


class Worker:
    """A process with a worker of the library, which must run until the end."""

    def __init__(self, file):
        self.process = subprocess.Popen([sys.executable, file, HOST, str(PORT), "worker", *sys.argv[3:]])

    def stop(self):
        status = self.process.poll()
        self.process.kill()
        assert status is None, f"a worker has ended: {status}"


def watch_stdin():
    """Sets `stopped` when standard input ends."""

    def wait():
        sys.stdin.read()
        stopped.set()

    start(wait)


def tolerate(error):
    """Ends the program if it is strict."""
    if STRICT:
        print(repr(error), file=sys.stderr, flush=True)
        os._exit(1)


def client(**options):
    """A client that repeats commands until a member answers. Only for commands that may run twice."""
    retry = Retry(ConstantBackoff(0.05), 0 if STRICT else 600)
    # The default of five seconds would make a slow reply an error.
    timeouts = {"socket_timeout": None, "socket_connect_timeout": None} if STRICT else {}
    return Redis(HOST, PORT, retry=retry, retry_on_error=[ConnectionError, TimeoutError], **timeouts, **options)


def produce(add):
    """Adds jobs from three threads until `stopped`. Returns the acknowledged ones."""
    acknowledged = []

    def run(producer):
        number = 0
        while not stopped.is_set():
            if len(acknowledged) - finished > MAX_OPEN:
                time.sleep(0.01)
                continue
            number += 1
            job = f"{producer}-{number}"
            try:
                add(job)
                acknowledged.append(job)
            except Exception as error:
                tolerate(error)
                # Perhaps added, perhaps not.
                time.sleep(0.02)

    threads = [threading.Thread(target=run, args=(name,)) for name in "abc"]
    [thread.start() for thread in threads]
    [thread.join() for thread in threads]
    return acknowledged


def report():
    """Prints a line for each finished job."""
    global finished
    redis = client()
    while True:
        count = redis.scard(DONE)
        print("\n" * (count - finished), end="", flush=True)
        finished = count
        time.sleep(0.05)


def check(acknowledged, repair=lambda: None, may_lose=0):
    """Waits until all acknowledged jobs are done. `repair` does what the library leaves to operators."""
    redis, lost = client(), set(acknowledged)
    assert lost, "no job was acknowledged"

    advanced_at = time.monotonic()
    while True:
        done = lost & {job.decode() for job in redis.smembers(DONE)}
        lost -= done
        if len(lost) <= may_lose:
            return

        if done:
            advanced_at = time.monotonic()
        elif time.monotonic() - advanced_at > IDLE_SECONDS:
            sys.exit(f"{len(lost)} of {len(acknowledged)} jobs are lost: {sorted(lost)[:10]}")
        repair()
        time.sleep(0.5)
