"""A MultiDBClient counts while its preferred site stops and returns. It must never see an older count."""

import sys
import time

from redis import Redis
from redis.asyncio.multidb.healthcheck import LagAwareHealthCheck
from redis.multidb.client import MultiDBClient
from redis.multidb.config import DatabaseConfig, MultiDbConfig
from redis.multidb.exception import TemporaryUnavailableException

EU, EU_ADMIN, US, US_ADMIN = map(int, sys.argv[1:])


class SiteCheck(LagAwareHealthCheck):
    """Real sites have the same admin port on different hosts. These share a host, so each needs its own check."""

    def __init__(self):
        super().__init__(health_check_delay=0.1, health_check_timeout=20)
        self.checks = {EU: LagAwareHealthCheck(EU_ADMIN), US: LagAwareHealthCheck(US_ADMIN)}

    async def check_health(self, database, hc_client):
        return await self.checks[port_of(database)].check_health(database, hc_client)


def port_of(database):
    return database.client.get_connection_kwargs()["port"]


def database(port, weight):
    url = f"redis://127.0.0.1:{port}"
    return DatabaseConfig(weight=weight, from_url=url, health_check_url="http://127.0.0.1", grace_period=1)


def ask_test(step):
    print(step, flush=True)
    sys.stdin.readline()


def wait_until_at(port, count):
    """Reads until the client uses this site."""
    deadline = time.monotonic() + 60
    while True:
        try:
            assert int(client.get("count")) == count, "stale data"
            if port_of(client.command_executor.active_database) == port:
                return
        except TemporaryUnavailableException:
            pass
        assert time.monotonic() < deadline, f"the client does not use the port {port}"
        time.sleep(0.01)


config = MultiDbConfig(
    databases_config=[database(EU, 1.0), database(US, 0.5)],
    health_checks=[SiteCheck()],
    health_check_interval=0.2,
    auto_fallback_interval=0.2,
)
client = MultiDBClient(config)

assert client.incr("count") == 1
assert Redis(port=EU).execute_command("WAITSITES", 1, 0) == 1
ask_test("stop")
wait_until_at(US, 1)

# The other site stays in use although its peer lags more and more. The first one then has much to catch up with.
time.sleep(6)
for batch in range(20):
    client.mset({f"key:{batch}:{number}": "x" * 1000 for number in range(1000)})
assert client.incr("count") == 2

ask_test("start")
wait_until_at(EU, 2)
assert client.dbsize() == 20_001
