"""Checks with redis-py's Cluster client what all masters return together.

Arguments: a Cluster port, then a command that moves leaders.
"""

import subprocess
import sys

import redis

KEYS = {f"key:{number}".encode() for number in range(300)}
ALL = redis.RedisCluster.PRIMARIES

client = redis.RedisCluster("127.0.0.1", int(sys.argv[1]))
assert len(client.get_primaries()) > 1
subscribers = [node.redis_connection.pubsub() for node in client.get_primaries()]
for subscriber in subscribers:
    subscriber.subscribe("__keyevent@0__:set")
    assert subscriber.get_message(timeout=60)["type"] == "subscribe"


def write_and_expect_each_event_once():
    client.mset_nonatomic(dict.fromkeys(KEYS, 1))
    events = []
    while len(events) < len(KEYS):
        messages = [subscriber.get_message(timeout=0.001) for subscriber in subscribers]
        events += [message["data"] for message in messages if message]
    assert sorted(events) == sorted(KEYS), f"{len(events)} events for {len(set(events))} keys"


write_and_expect_each_event_once()
assert sorted(client.scan_iter()) == sorted(KEYS)
assert sum(info["db0"]["keys"] for info in client.info("keyspace", target_nodes=ALL).values()) == len(KEYS)
assert client.pubsub_numsub("__keyevent@0__:set", target_nodes=ALL)[0][1] == len(subscribers)

scan = client.scan_iter()
scanned = {next(scan) for _ in range(100)}
subprocess.run(sys.argv[2:], check=True)
assert scanned | set(scan) == KEYS
write_and_expect_each_event_once()

client.function_load("#!lua name=library\nredis.register_function('f', function() return 1 end)")
dump = client.get_random_node().redis_connection.function_dump()
client.function_flush()
client.function_restore(dump)
