"""Two zones and a witness, each in a network namespace. The test cuts off each in turn while clients write."""

import ctypes
import itertools
import json
import threading

import redis
from pages import Page
from redis.backoff import NoBackoff
from redis.retry import Retry

from common import TOKEN, run

CLONE_NEWNET = 0x40000000
PLACES = ["east", "west", "third"]
LOGINS = {"default": {"password": "secret"}, "shop": {"username": "shop.default", "password": "shop"}}
# With this, a busy machine causes no election.
FLAGS = f"--admin-token {TOKEN} --secret {'s' * 32} --requirepass secret --election-timeout-ms 2000 --segment-bytes 1mb"


def enter_network(pid):
    """Moves only the calling thread."""
    with open(f"/proc/{pid}/ns/net") as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0


def connect(host, tenant):
    return redis.Redis(host, 7001, socket_timeout=3, retry=Retry(NoBackoff(), 0), **LOGINS[tenant])


class Writer(threading.Thread):
    """Writes new keys of a tenant through one member, from that member's zone."""

    def __init__(self, pid, zone, host, tenant):
        super().__init__()
        self.pid, self.zone, self.host, self.tenant = pid, zone, host, tenant
        self.is_done = threading.Event()
        # The number of the last write that has begun, and the numbers of all that were acknowledged.
        self.begun, self.acknowledged = 0, []

    def key(self, number):
        return f"{self.host}:{number}"

    def run(self):
        enter_network(self.pid)
        with connect(self.host, self.tenant) as client:
            for self.begun in itertools.count(1):
                if self.is_done.wait(0.02):
                    return
                try:
                    client.set(self.key(self.begun), self.begun)
                    self.acknowledged.append(self.begun)
                except redis.RedisError:
                    pass

    def successes_after(self, number):
        return sum(one > number for one in self.acknowledged)

    def stop(self):
        self.is_done.set()
        self.join()


class Zones(Page):
    def start(self, members_per_zone):
        sizes = [members_per_zone, members_per_zone, 1]
        self.members = {
            place: [f"10.0.0.{10 * at + number}" for number in range(1, size + 1)]
            for at, (place, size) in enumerate(zip(PLACES, sizes, strict=True))
        }
        everyone = [host for hosts in self.members.values() for host in hosts]

        # The bridge has a namespace of its own, so the network of this machine does not change.
        self.create_namespace("switch")
        self.switch("ip link add br0 type bridge; ip link set br0 up")
        for place, hosts in self.members.items():
            pid = self.create_namespace(place)
            self.switch(f"ip link add {place} type veth peer name eth0 netns {pid}; ip link set {place} master br0 up")
            addresses = "".join(f"ip address add {host}/24 dev eth0; " for host in hosts)
            run(*self.on(place, f"{addresses}ip link set eth0 up; ip link set lo up"))

        founders = ",".join(f"{host}:8001" for host in everyone)
        for place, hosts in self.members.items():
            for host in hosts:
                flags = f"--dir {host} --bind {host} --peer {host}:17001 --admin {host}:8001 --zone {place} {FLAGS}"
                role = "--witness" if place == "third" else ""
                command = f"exec quorate serve {role} --initial-members {founders} {flags}"
                self.spawn(host, *self.on(place, command), **self.environment)

        self.wait(
            "all members vote", lambda: sum(one["voter"] for one in self.ask("member list")["members"]) == len(everyone)
        )
        (self.dir / "east/password").write_text("shop")
        create = "tenant create shop --replicas 2 --shards 2 --password-file password"
        self.wait("the tenant is created", lambda: self.ask(create))
        self.wait_healthy()

    def switch(self, script):
        run(*self.on("switch", script))

    def ask(self, command):
        done = self.shell("east", f"quorate {command} --json --admin {self.members['east'][0]}:8001 --token {TOKEN}")
        if done.returncode != 0:
            raise OSError(done.stdout + done.stderr)
        return json.loads(done.stdout)

    def wait_healthy(self):
        def is_healthy():
            placement, cluster = (self.ask("shard list"), self.ask("status").get("cluster", {}))
            are_placed = all(shard["state"] == "ok" for shard in placement["shards"])
            return are_placed and not placement["resharding"] and cluster.get("troubles") == []

        self.wait("the cluster is healthy", is_healthy)

    def start_writers(self):
        self.writers = [
            Writer(self.holders[zone], zone, host, tenant)
            for zone in PLACES[:2]
            for host in self.members[zone]
            for tenant in LOGINS
        ]
        for writer in self.writers:
            writer.start()
            self.addCleanup(writer.stop)

    def wait_for_writes(self, zones):
        """Each client in these zones gets so many acknowledgements that some are of each shard."""
        marks = {writer: writer.begun for writer in self.writers if writer.zone in zones}
        self.wait(f"{zones} accept writes", lambda: all(one.successes_after(mark) > 30 for one, mark in marks.items()))

    def cut_off(self, place):
        self.switch(f"ip link set {place} nomaster")
        isolated = {writer: writer.begun for writer in self.writers if writer.zone == place}
        self.wait_for_writes([zone for zone in PLACES[:2] if zone != place])

        self.wait("its clients have tried", lambda: all(writer.begun > mark + 1 for writer, mark in isolated.items()))
        for writer, mark in isolated.items():
            self.assertEqual(writer.successes_after(mark), 0, f"{writer.host} acknowledges writes without a majority")
        self.switch(f"ip link set {place} master br0")

    def separate_zones(self):
        """Both zones still reach the witness. For each tenant, one of them at least goes on."""
        self.switch("bridge link set dev east isolated on; bridge link set dev west isolated on")
        marks = {writer: writer.begun for writer in self.writers}

        def writing_tenants():
            return {writer.tenant for writer, mark in marks.items() if writer.successes_after(mark) > 30}

        self.wait("each tenant accepts writes", lambda: writing_tenants() == LOGINS.keys())
        self.switch("bridge link set dev east isolated off; bridge link set dev west isolated off")

    def recover(self):
        self.wait_for_writes(PLACES[:2])
        self.wait_healthy()

    def missing_keys(self, zone):
        """The acknowledged keys that a member of this zone does not return."""
        missing = []

        def read():
            enter_network(self.holders[zone])
            found = []
            for writer in self.writers:
                with connect(self.members[zone][0], writer.tenant) as client:
                    numbers = writer.acknowledged
                    values = client.mget(map(writer.key, numbers))
                    found += [writer.key(n) for n, value in zip(numbers, values, strict=True) if value != b"%d" % n]
            missing.append(found)

        reader = threading.Thread(target=read)
        reader.start()
        reader.join()
        self.assertTrue(missing, f"{zone} has not answered")
        return missing[0]

    def survive_each_cut(self, members_per_zone):
        self.start(members_per_zone)
        self.start_writers()
        self.wait_for_writes(PLACES[:2])

        # By its second turn, the first zone has taken over from the other.
        for place in [*PLACES, "east"]:
            self.cut_off(place)
            self.recover()
        self.separate_zones()
        self.recover()

        for writer in self.writers:
            writer.stop()
        for zone in PLACES[:2]:
            self.assertEqual(self.missing_keys(zone), [])
        self.ask("check")

    def test_one_member_in_each_zone(self):
        self.survive_each_cut(1)

    def test_two_members_in_each_zone(self):
        self.survive_each_cut(2)
