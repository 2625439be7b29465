"""The retry loop of docs/clients.md: each increment runs once."""

from pathlib import Path

from redis import Redis
from run import HOST, PORT, stopped, watch_stdin

names = {}
exec(Path("../../docs/clients.md").read_text().split("```python\n")[1].split("```")[0], names)

client, count = Redis(HOST, PORT), 0
watch_stdin()
while not stopped.wait(0.001):
    count += 1
    reply = names["run_once"](client, "INCR", "python")
    assert reply == count, f"increment {count} returned {reply}"
    print(count, flush=True)
