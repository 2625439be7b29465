"""Writes and reads with redis-py until standard input ends. Prints `ok` or `error` for each attempt."""

import sys
import threading
import time

import redis

mode = sys.argv[1]
addresses = [(host, int(port)) for host, port in (address.split(":") for address in sys.argv[2:])]

if mode == "sentinel":
    client = redis.Sentinel(addresses).master_for("mymaster")
elif mode == "cluster":
    client = redis.RedisCluster(startup_nodes=[redis.cluster.ClusterNode(*address) for address in addresses])
else:
    client = redis.Redis(*addresses[0])

stdin = threading.Thread(target=sys.stdin.read)
stdin.start()
key, acknowledged, number = f"redis-py-{mode}", set(), 0
while stdin.is_alive():
    number += 1
    try:
        client.sadd(key, number)
        acknowledged.add(number)
        assert client.sismember(key, number), f"{number} is not visible"
        print("ok", flush=True)
    except (redis.RedisError, redis.exceptions.RedisClusterException) as error:
        print("error", flush=True)
        print(repr(error), file=sys.stderr)
    time.sleep(0.02)
lost = acknowledged - {int(member) for member in client.smembers(key)}
assert not lost, f"lost: {lost}"
