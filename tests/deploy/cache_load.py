"""The clients of a cache. They build their pipelines once and discard replies, which leaves the CPU to the members."""

import collections
import contextlib
import itertools
import json
import random
import socket
import threading
import time

from common import TIMEOUT

MB = 2**20
# The place of a serial number in a prebuilt request.
SERIAL = "############"
# One of this many small values stays in use, so that evicting the others leaves gaps.
KEPT_PARTS = 20
# A member may reject a longer reply, if its headroom is short.
SAFE_REPLY_MB = 4


def encode(*words):
    words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


class Pipeline:
    def __init__(self, commands):
        self.length = len(commands)
        self.pieces = b"".join(encode(*command) for command in commands).split(SERIAL.encode())

    def numbered(self, serial):
        return (b"%0*d" % (len(SERIAL), serial)).join(self.pieces)


class Connection:
    def __init__(self, host):
        self.socket = socket.create_connection((host, 7001), TIMEOUT)
        self.reader = self.socket.makefile("rb", MB // 4)

    def close(self):
        self.reader.close()
        self.socket.close()

    def send(self, request, replies):
        """Returns the errors among the replies."""
        self.socket.sendall(request)
        errors = []
        while replies:
            line = self.reader.readline()
            replies -= 1
            match line[:1]:
                case b"":
                    raise ConnectionError("the member has closed the connection")
                case b"-":
                    errors.append(line.decode().strip())
                case b"*":
                    replies += max(0, int(line[1:]))
                case b"$" if line != b"$-1\r\n":
                    self.reader.read(int(line[1:]) + 2)
        return errors


class Load:
    """A *step* is a function that sends some requests through a connection, and returns the unexpected errors."""

    def __init__(self, maxmemory_mb):
        self.maxmemory_mb = maxmemory_mb
        self.serials = itertools.count()
        # For each of the latest megabytes of small values, a command that uses some of its keys.
        self.touches = collections.deque(maxlen=maxmemory_mb)
        self.counts = collections.Counter()
        self.errors = collections.Counter()

    def values(self, value_bytes):
        """A step that writes a megabyte of new keys."""
        keys = [f"value:{SERIAL}:{n}" for n in range(MB // value_bytes)]
        writes = Pipeline([("SET", key, random.randbytes(value_bytes)) for key in keys])
        kept = keys[KEPT_PARTS - 1 :: KEPT_PARTS]
        touch = Pipeline([("TOUCH", *kept)])

        def step(connection):
            serial = next(self.serials)
            errors = connection.send(writes.numbered(serial), writes.length)
            if kept:
                self.touches.append(touch.numbered(serial))
            self.counts["MB written"] += 1
            return errors

        return step

    def use_kept_keys(self, connection):
        touches = list(self.touches)
        return connection.send(b"".join(touches), len(touches))

    def large_reads(self):
        """A step that reads much. The number of sizes is odd, so that each of two members gets all of them."""
        write = encode("SET", "large", random.randbytes(MB // 8))
        # This exceeds the headroom even of a cache at its floor.
        oversized_mb = self.maxmemory_mb // 2 + 150
        sizes_mb = itertools.cycle([1, self.maxmemory_mb // 8, SAFE_REPLY_MB, oversized_mb, 2])

        def step(connection):
            size_mb = next(sizes_mb)
            errors = connection.send(write, 1)
            of_read = connection.send(encode("MGET", *["large"] * 8 * size_mb), 1)

            is_oversized = size_mb > SAFE_REPLY_MB and any(error.startswith("-OOM the reply") for error in of_read)
            self.counts["oversized reads" if is_oversized else "large reads"] += 1
            return errors if is_oversized else errors + of_read

        return step

    def scripts(self):
        """A step that runs scripts which no member has seen before."""
        text = f"redis.call('set', KEYS[1], string.rep('{SERIAL}', 100)) return "
        return self.repeat("scripts", 10, [("EVAL", f"{text}{n}", 1, f"script:{n}") for n in range(10)])

    def documents(self):
        """A step that creates, changes and reads a document. Its transaction keeps eviction from coming between."""
        key = f"document:{SERIAL}"
        items = [{"id": n, "name": random.randbytes(20).hex(), "tags": ["new"]} for n in range(500)]
        writes = [
            ("JSON.SET", key, "$", json.dumps({"visits": 0, "items": items})),
            ("JSON.NUMINCRBY", key, "$.visits", 1),
            ("JSON.ARRAPPEND", key, "$.items[0:20].tags", '"seen"'),
        ]
        return self.repeat("documents", 1, [("MULTI",), *writes, ("EXEC",), ("JSON.GET", key, "$..name")])

    def repeat(self, name, amount, commands):
        pipeline = Pipeline(commands)

        def step(connection):
            self.counts[name] += amount
            return connection.send(pipeline.numbered(next(self.serials)), pipeline.length)

        return step

    def run_client(self, hosts, step, period_s, done):
        try:
            with contextlib.ExitStack() as stack:
                connections = {host: stack.enter_context(contextlib.closing(Connection(host))) for host in hosts}
                for host in itertools.cycle(hosts):
                    due = time.monotonic() + period_s
                    self.errors.update(f"{step.__qualname__} on {host}: {error}" for error in step(connections[host]))
                    if done.wait(max(0, due - time.monotonic())):
                        return
        except Exception as error:
            self.errors[f"{step.__qualname__}: {error!r}"] += 1

    @contextlib.contextmanager
    def running(self, hosts, periods_s):
        """Repeats each step with its period, on these members in turn."""
        done = threading.Event()
        clients = [threading.Thread(target=self.run_client, args=(hosts, *one, done)) for one in periods_s.items()]
        for client in clients:
            client.start()

        try:
            yield
        finally:
            done.set()
            for client in clients:
                client.join()
