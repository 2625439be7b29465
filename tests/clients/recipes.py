"""The recipes of docs/recipes.md: tokens rise, a lease has one holder, and no update is lost or repeated."""

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from redis import Redis
from run import HOST, PORT, stopped, watch_stdin

# No lease ends by itself during the test.
LONG_MS = 600_000

recipes = {}
for code in re.findall(r"```python\n(.*?)```", Path("../../docs/recipes.md").read_text(), re.DOTALL):
    exec(code, recipes)

tokens = []
leaders = set()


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
        print(updates, flush=True)
    return updates


watch_stdin()
with ThreadPoolExecutor() as pool:
    updates = sum(pool.map(work, "abc"))

client = Redis(HOST, PORT)
assert tokens and tokens == sorted(set(tokens)), tokens
assert len(leaders) == 1, leaders
assert recipes["transaction"](client, [["GET", "count"]]) == [b"%d" % updates]

# A holder whose lock has expired can neither release that of the next one, nor present the highest token.
expired = recipes["acquire"](client, "short", "a", 1)
while not (following := recipes["acquire"](client, "short", "b", LONG_MS)):
    pass
assert following > expired
assert not recipes["release"](client, "short", expired)
