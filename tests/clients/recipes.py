"""The recipes of docs/recipes.md: tokens rise, a lease has one holder, and no update or event is lost."""

import contextlib
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from redis import Redis, RedisError
from run import HOST, PORT, stopped, watch_stdin

# No lease ends by itself during the test.
LONG_MS = 600_000

recipes = {}
for code in re.findall(r"```python\n(.*?)```", Path("../../docs/recipes.md").read_text(), re.DOTALL):
    exec(code, recipes)

tokens = []
leaders = set()
carts, reminders = {}, {}
prices, cache = {}, {}


def consume_events(client):
    with contextlib.suppress(RedisError):
        recipes["remind"](client, reminders.__setitem__)
        recipes["refresh"](client, cache)


def consume_until_stopped():
    client = Redis(HOST, PORT)
    while not stopped.wait(0.001):
        consume_events(client)


def work(name):
    """Returns the number of its updates."""
    client, updates = Redis(HOST, PORT), 0
    while not stopped.wait(0.001):
        if token := recipes["acquire"](client, "lock", name, LONG_MS):
            tokens.append(token)
            assert recipes["release"](client, "lock", token)
            assert not recipes["release"](client, "lock", token)

        if recipes["lead"](client, "leader", name, LONG_MS):
            leaders.add(name)

        recipes["update"](client, "count", lambda value: int(value or 0) + 1)
        updates += 1

        cart, price, value = f"cart:{name}{updates}".encode(), f"price:{name}".encode(), b"%d" % updates
        recipes["transaction"](client, [["SET", cart, value, "PX", 50], ["SET", price, value]])
        carts[cart] = prices[price] = value
        print(updates, flush=True)
    return updates


watch_stdin()
client = Redis(HOST, PORT)
for _ in range(2):
    recipes["watch_carts"](client)
    recipes["watch_prices"](client)

with ThreadPoolExecutor() as pool:
    consumer = pool.submit(consume_until_stopped)
    updates = sum(pool.map(work, "abc"))
    consumer.result()

# The test's time limit ends this if an event is lost.
while reminders != carts or cache != prices:
    consume_events(client)

assert tokens and tokens == sorted(set(tokens)), tokens
assert len(leaders) == 1, leaders
assert recipes["transaction"](client, [["GET", "count"]]) == [b"%d" % updates]

# A holder whose lock has expired can neither release that of the next one, nor present the highest token.
expired = recipes["acquire"](client, "short", "a", 1)
while not (following := recipes["acquire"](client, "short", "b", LONG_MS)):
    pass
assert following > expired
assert not recipes["release"](client, "short", expired)
