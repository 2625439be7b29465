"""What the programs for search libraries share.

Each round adds an item, changes an older one and deletes the oldest. Its queries must show these writes at once.
"""

import itertools
import random
import sys
import time
from dataclasses import dataclass, replace

import run
from redis.exceptions import ConnectionError, TimeoutError

DIMENSIONS = 4
COLORS = ["red", "dark-green", "sky blue"]
ANIMALS = ["foxes", "horses", "cats", "wolves"]

# The number of items that exist at a time.
WINDOW = 16

# The codes of the errors that a failover may cause.
UNAVAILABLE = {"UNKNOWN", "CLUSTERDOWN", "TRYAGAIN"}


def embed(text):
    """A toy embedding: equal texts get equal vectors, and other texts unrelated ones."""
    generator = random.Random(text)
    return [generator.uniform(-1, 1) for _ in range(DIMENSIONS)]


@dataclass(frozen=True)
class Item:
    name: str
    color: str
    # No two items have the same price, so it orders them fully.
    price: int
    text: str

    @staticmethod
    def new(number):
        text = f"running {ANIMALS[number % len(ANIMALS)]} in story{number}"
        return Item(f"item{number}", COLORS[number % len(COLORS)], 2 * number, text)

    def changed(self):
        return replace(self, color="black", price=-self.price - 1, text=self.text.replace("running", "sleeping"))

    @property
    def vector(self):
        return embed(self.text)

    def distance(self, vector):
        """The square of the Euclidean distance, as the metric L2 defines it."""
        return sum((ours - theirs) ** 2 for ours, theirs in zip(self.vector, vector, strict=True))


def is_from_failover(error):
    """Libraries wrap the errors of redis-py, so this follows the causes."""
    while error is not None:
        is_disconnected = isinstance(error, ConnectionError | TimeoutError)
        if is_disconnected or getattr(error, "status_code", None) in UNAVAILABLE:
            return True
        error = error.__cause__ or error.__context__
    return False


def insist(function, *args, **options):
    """Repeats a call that a failover has interrupted. Any other error ends the program."""
    while True:
        try:
            return function(*args, **options)
        except Exception as error:
            if not is_from_failover(error):
                raise
            print(f"{type(error).__name__}: {error}", file=sys.stderr, flush=True)
            time.sleep(0.05)


def expect(query, expected):
    """Fails unless the first result of the query is the expected one. Each check counts as a job."""
    found = insist(query)
    assert found == expected, f"found {found}, expected {expected}"
    print(flush=True)


def names(items):
    return [item.name for item in items]


def rounds(put, delete):
    """Writes until standard input ends. After each round, yields the new item, and all items in order of price."""
    run.watch_stdin()
    items = {}
    for number in itertools.count():
        if run.stopped.is_set():
            return

        items[number] = Item.new(number)
        insist(put, items[number])
        if (older := number - WINDOW // 2) in items:
            items[older] = items[older].changed()
            insist(put, items[older])
        if (oldest := number - WINDOW) in items:
            insist(delete, items.pop(oldest))

        yield items[number], sorted(items.values(), key=lambda item: item.price)
