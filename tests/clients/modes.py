"""Writes and reads with redis-py, valkey-py or GLIDE until standard input ends. Prints `ok` or `error` each time."""

import sys
import threading
import time

import glide_sync as glide
import redis
import valkey

library, mode = sys.argv[1:3]
addresses = [(host, int(port)) for host, port in (address.split(":") for address in sys.argv[3:])]
ERRORS = (redis.RedisError, redis.exceptions.RedisClusterException, valkey.ValkeyError, glide.GlideError)

if library == "glide":
    nodes = [glide.NodeAddress(*address) for address in addresses]
    if mode == "cluster":
        client = glide.GlideClusterClient.create(glide.GlideClusterClientConfiguration(nodes, request_timeout=5000))
    else:
        client = glide.GlideClient.create(glide.GlideClientConfiguration(nodes, request_timeout=5000))
elif mode == "sentinel":
    client = (redis if library == "redis-py" else valkey).Sentinel(addresses).master_for("mymaster")
elif mode == "cluster":
    client = redis.RedisCluster(startup_nodes=[redis.cluster.ClusterNode(*address) for address in addresses])
else:
    client = redis.Redis(*addresses[0])

stdin = threading.Thread(target=sys.stdin.read)
stdin.start()
key, acknowledged, number = f"{library}-{mode}", set(), 0
while stdin.is_alive():
    number += 1
    try:
        client.sadd(key, [str(number)] if library == "glide" else number)
        acknowledged.add(number)
        assert client.sismember(key, str(number)), f"{number} is not visible"
        print("ok", flush=True)
    except ERRORS as error:
        print("error", flush=True)
        print(repr(error), file=sys.stderr)
    time.sleep(0.02)
lost = acknowledged - {int(member) for member in client.smembers(key)}
assert not lost, f"lost: {lost}"
