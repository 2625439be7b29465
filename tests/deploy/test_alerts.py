"""Causes each alert and each trouble in the plainest cluster in which it can occur, while Prometheus scrapes it.

An alert counts once it is pending; test_monitoring.py checks the times and the thresholds.
tests/it/operations/troubles.rs fails if an alert or a trouble has no scenario here.
"""

import contextlib
import json
import resource
import shutil
import subprocess
import threading

import redis
from prometheus import RULES, Watched

from common import BINARY, run

# With these, a busy machine causes neither an election nor a timeout.
PATIENT = ["--election-timeout-ms=2000", "--write-timeout=60s"]
SMALL = ["--segment-bytes=1mb", "--appendfsync=no", "--enable-debug-command=yes"]
# These depend on the load of this machine.
NOISE = {"QuorateSlowDisk", "QuorateLeaderChanges"}
MB = 1 << 20


def with_clock(offset):
    """The start of a command that runs a member with a wrong clock."""
    library = "LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1"
    return ["env", library, f"FAKETIME={offset}", "DONT_FAKE_MONOTONIC=1"]


class Scenario(Watched):
    def start_member(self, at, *flags, through=()):
        host = self.hosts[at]
        addresses = ["--bind", host, "--peer", f"{host}:17001", "--admin", f"{host}:8001"]
        defaults = [flag for flag in PATIENT + SMALL if flag.split("=")[0] not in {one.split("=")[0] for one in flags}]
        self.spawn(host, *through, BINARY, "serve", "--dir", host, *addresses, *defaults, *flags)

    def join(self, at, *flags, through=()):
        self.start_member(at, f"--join={self.hosts[0]}:8001", *flags, through=through)

    def start(self, members, *flags, through=()):
        """Starts a cluster whose first member leads, and Prometheus. Nothing is wrong yet."""
        self.start_member(0, "--bootstrap", *flags, through=through)
        self.healthy(voters=1)
        for at in range(1, members):
            self.join(at, *flags)
            self.healthy(voters=at + 1)

        self.redis = self.client(self.hosts[0])
        # The feature level rises shortly after the start, and flash needs a late one.
        self.wait("the level has risen", lambda: self.try_quorate("tenant", "set", "default", "--ram", "0"))
        self.start_prometheus(self.hosts[:members])
        self.wait_calm()

    def wait_calm(self):
        self.wait_scraped()
        self.wait("no alert is left", lambda: self.alerts() <= NOISE)
        self.wait("no trouble is left", lambda: self.troubles() == [])

    def restart(self, at, *flags):
        self.kill(self.hosts[at])
        self.start_member(at, *flags)

    def command(self, words, at):
        return [BINARY, *words, "--admin", f"{self.hosts[at]}:8001"]

    def quorate(self, *words, at=0):
        return run(*self.command(words, at), cwd=self.dir)

    def try_quorate(self, *words, at=0):
        return subprocess.run(self.command(words, at), capture_output=True, cwd=self.dir).returncode == 0

    def troubles(self, at=0):
        """As a monitoring script reads them. `None` if the member does not know."""
        status = subprocess.run(self.command(["status", "--json"], at), capture_output=True).stdout
        return json.loads(status).get("cluster", {}).get("troubles")

    def trouble(self, code, tenant="default", at=0, words=""):
        def is_meant(one):
            return (one["code"], one["tenant"]) == (code, tenant) and words in one["message"]

        self.wait(f"{tenant} has the trouble {code}", lambda: any(map(is_meant, self.troubles(at) or [])))

    def alert(self, name, tenant=None, sooner=None):
        """`sooner` has a threshold of the rule that takes too long to reach, and its replacement."""
        text = f'ALERTS{{alertname="{name}"}}'
        if sooner:
            (expr,) = (rule["expr"] for rule in RULES if rule["alert"] == name)
            self.assertIn(sooner[0], expr)
            text = expr.replace(*sooner)

        def is_meant(series):
            return tenant is None or series["metric"].get("tenant") == tenant

        self.wait(f"{name} is raised", lambda: any(map(is_meant, self.query(text))))

    def start_tenant(self, members, **options):
        self.start(members)
        shop = self.create_tenant("shop", **options)
        self.wait_calm()
        return shop


class Members(Scenario):
    def test_members_die(self):
        self.start(3)
        self.kill(self.hosts[2])
        self.alert("QuorateMemberDown")
        self.alert("QuorateMemberUnreachable")
        for at in 0, 1:
            self.trouble("replica_down", at=at, words="member 3")

        for _ in range(1010):
            self.redis.incr("n")
        self.alert("QuorateMemberLags")

        self.kill(self.hosts[1])
        self.alert("QuorateNoLeader")
        self.trouble("no_leader")
        self.trouble("replica_down", words="member 2")

    def test_a_follower_is_left_alone(self):
        self.start(2)
        self.kill(self.hosts[0])
        self.alert("QuorateNoLeader")
        self.trouble("no_leader", at=1)
        self.trouble("replica_down", at=1, words="member 1")

    def test_a_learner_dies(self):
        self.start(1)
        self.join(1, "--join-as=learner")
        self.wait("it has joined", lambda: len(self.healthy(voters=1)) == 2)
        self.kill(self.hosts[1])
        self.alert("QuorateMemberUnreachable")
        self.trouble("replica_down", words="member 2")

        # With a tenant, the placement lists the replicas.
        self.create_tenant("shop")
        self.trouble("replica_down", words="member 2")

    def test_the_leader_keeps_changing(self):
        self.start(2, "--election-timeout-ms=1000")
        self.assertNotIn("QuorateLeaderChanges", self.alerts())
        for _ in range(7):
            self.wait("the leadership moves", lambda: self.try_quorate("leader", "transfer"))
        self.alert("QuorateLeaderChanges")

    def test_one_zone_has_the_majority(self):
        self.start(3)
        for host, zone in zip(self.hosts, "aab", strict=False):
            self.client(host).config_set("zone", zone)
        self.alert("QuorateZoneRisk")

    def test_a_clock_is_wrong(self):
        self.start(2)
        self.join(2, through=with_clock("+10s"))
        self.alert("QuorateClockOffset")

    def test_a_certificate_is_about_to_expire(self):
        self.start(1)
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=db -days 365"
        run(*with_clock("-360d"), *request.split(), "-keyout", "db.key", "-out", "db.crt", cwd=self.dir)
        self.restart(0, "--tls-port=7002", "--tls-cert-file=db.crt", "--tls-key-file=db.key", "--tls-auth-clients=no")
        self.alert("QuorateCertificateExpires")


class Roles(Scenario):
    def start_with_witness(self, *flags):
        self.start(2)
        self.join(2, "--witness", *flags)
        self.healthy(voters=3)
        self.kill("prometheus")
        self.start_prometheus(self.hosts[:3])
        self.wait_calm()

    def test_a_witness_waits_for_a_dead_copy(self):
        self.start_with_witness("--witness-log-bytes=4mb")
        self.kill(self.hosts[1])
        for _ in range(20):
            self.redis.set("key", "x" * 100_000)
        self.alert("QuorateWitnessLogGrows", tenant="default")
        self.trouble("witness_log", words="remove member 2")

        def is_rejected():
            try:
                self.redis.set("key", "x" * 500_000)
            except redis.ResponseError as error:
                return "MISCONF" in str(error)

        self.wait("a write is rejected", is_rejected)
        self.alert("QuorateWitnessLogFull", tenant="default")
        self.trouble("witness_full", words="remove member 2")

        # The runbook's two ways out.
        self.client(self.hosts[2]).config_set("witness-log-bytes", "16mb")
        self.wait("writes resume", lambda: not is_rejected())
        self.start_member(1)
        self.wait_calm()

    def test_two_copies_differ(self):
        self.start_with_witness()
        Damage.damage(self, 1)
        self.alert("QuorateDataDiffers")
        self.trouble("replicas_differ")

    def test_a_read_replica_has_no_member(self):
        self.start(3)
        self.join(3, "--join-as=learner")
        self.wait("it has joined", lambda: len(self.healthy(voters=3)) == 4)
        self.create_tenant("shop", read_replicas=1)
        self.wait_calm()

        self.kill(self.hosts[3])
        self.alert("QuorateReadReplicaMissing", tenant="shop")
        self.trouble("replica_down", "shop", words="read replica")
        self.quorate("member", "remove", "4")
        self.trouble("read_replicas", "shop", words="0 of 1")


class Disks(Scenario):
    def delay_syncs(self, seconds):
        injection = f"inject=fdatasync:delay_enter={int(seconds * 1e6)}"
        pid = str(self.processes[self.hosts[0]].pid)
        self.spawn("strace", "strace", "-fqq", "-o", "/dev/null", "-e", "trace=fdatasync", "-e", injection, "-p", pid)

    def keep_writing(self):
        """Writes until the member is killed."""

        def write(client):
            with contextlib.suppress(Exception):
                while True:
                    client.incr("n")

        threading.Thread(target=write, args=[self.client(self.hosts[0])], daemon=True).start()

    def test_a_disk_is_slow_and_then_hangs(self):
        self.start(1, "--appendfsync=always")
        self.delay_syncs(0.3)
        self.keep_writing()
        self.alert("QuorateSlowDisk")

        self.kill("strace")
        self.delay_syncs(600)
        self.alert("QuorateDiskHangs")
        self.trouble("replica_down")

    def test_a_disk_is_full(self):
        # A limit on the size of files acts like a full disk. It comes with a signal, which must not end the process.
        self.start(1, through=["sh", "-c", "trap '' XFSZ; exec \"$@\"", "sh"])
        resource.prlimit(self.processes[self.hosts[0]].pid, resource.RLIMIT_FSIZE, (MB - 1, resource.RLIM_INFINITY))
        with self.assertRaisesRegex(redis.ResponseError, "MISCONF"):
            for n in range(1000):
                self.redis.set(n, "x" * 20_000)
        self.alert("QuorateDiskFull")
        self.trouble("disk_full")

    def test_checkpoints_fail(self):
        self.start(1)
        self.redis.set("key", "value")
        (self.dir / self.hosts[0] / "checkpoint.next").write_text("not a folder")
        self.assertFalse(self.try_quorate("snapshot"))
        self.alert("QuorateCheckpointFails")

    def test_the_checkpoints_of_a_tenant_fail(self):
        self.start_tenant(1).set("key", "value")
        (replica,) = (self.dir / self.hosts[0]).glob("tenants/*/*")
        (replica / "checkpoint.next").write_text("not a folder")
        self.assertFalse(self.try_quorate("snapshot", "--tenant", "shop"))
        self.alert("QuorateCheckpointFails", tenant="shop")


class Damage(Scenario):
    def damage(self, at):
        """Changes a key in the memory and the checkpoint of one member, and compares the members."""
        client = self.client(self.hosts[at])
        client.set("key", "value")
        self.wait("the member has the key", lambda: client.execute_command("READONLY") and client.exists("key"))
        client.execute_command("DEBUG", "DAMAGE-MEMORY", "key")
        client.save()
        self.assertFalse(self.try_quorate("check"))

    def test_a_member_differs_from_the_majority(self):
        self.start(3)
        self.damage(2)
        self.alert("QuorateDataDiffers")
        self.alert("QuorateReplicaRepaired")

    def test_no_majority_decides_a_comparison(self):
        self.start(2)
        self.damage(1)
        self.alert("QuorateDataDiffers")
        self.assertTrue(self.query("quorate_checks_undecided_total > 0"))
        self.assertEqual(self.query("quorate_check_differences_total > 0"), [])

    def test_no_majority_decides_a_comparison_of_a_shard(self):
        # Only `default` may use DEBUG. After a split, its keys are in other groups than the first.
        self.start(2)
        self.quorate("tenant", "set", "default", "--shards", "2")
        self.wait_calm()
        self.damage(1)
        self.alert("QuorateDataDiffers")
        self.assertEqual(self.query("quorate_checks_undecided_total > 0"), [])

    def test_a_repair_waits_for_the_other_members(self):
        self.start(3)
        self.redis.set("key", "checkpointed" * 50)
        self.redis.save()
        for host in self.hosts[:3]:
            self.kill(host)

        store = self.dir / self.hosts[0] / "checkpoint/db"
        store.write_bytes(store.read_bytes().replace(b"checkpointed", b"checkpainted"))
        self.start_member(0)
        self.alert("QuorateDamagePersists")
        self.trouble("replica_damaged", words="member 1")

    def test_a_disk_goes_back(self):
        synced = "--appendfsync=always"
        self.start(3, synced)
        self.kill(self.hosts[2])
        self.kill(self.hosts[1])
        directory = self.dir / self.hosts[1]
        copy = shutil.copytree(directory, self.dir / "copy")
        self.start_member(1, synced)
        self.wait("a write succeeds", lambda: self.redis.set("key", "acknowledged"))
        self.kill(self.hosts[1])
        self.processes[self.hosts[0]].terminate()
        self.processes[self.hosts[0]].wait()

        shutil.rmtree(directory)
        copy.rename(directory)
        self.start_member(1, synced)
        self.start_member(2, synced)
        self.wait("the two have a leader", lambda: self.try_quorate("tenant", "set", "default", "--ram", "0", at=2))
        for _ in range(10):
            self.client(self.hosts[2]).incr("other")
        self.start_member(0, synced)
        self.alert("QuorateWritesLost")
        self.trouble("writes_lost", words="member 1")

    def test_a_command_panics(self):
        self.start(1)
        with contextlib.suppress(redis.RedisError):
            self.redis.execute_command("DEBUG", "PANIC-APPLY", "key")
        self.alert("QuorateCommandPanicked", tenant="default")


class Memory(Scenario):
    def test_memory_is_short(self):
        self.start(1)
        self.redis.config_set("maxmemory", self.redis.info("memory")["used_memory"] // 2)
        self.alert("QuorateMemoryNearLimit")
        self.redis.config_set("maxmemory", 0, "memory-limit", self.redis.info("memory")["used_memory_rss"] // 2)
        self.alert("QuorateProcessNearLimit")

    def test_a_cache_leaks(self):
        self.start(1, "--maxmemory=100mb", "--maxmemory-policy=allkeys-lru")
        self.redis.set("key", "value")
        self.redis.execute_command("DEBUG", "LEAK", 200 * MB)
        self.alert("QuorateMemoryBeyondFloor")

    def test_a_tenant_is_near_its_limits(self):
        shop = self.start_tenant(1, maxmemory=MB)
        shop.set("key", "x" * 970_000)
        self.alert("QuorateTenantNearQuota", tenant="shop")
        self.trouble("quota", "shop")

        # An open transaction holds its commands in local memory.
        connection = shop.connection_pool.get_connection()
        connection.send_command("MULTI")
        connection.read_response()
        while (info := shop.info("all"))["tenant_local_bytes"] < 0.75 * info["tenant_local_limit"]:
            connection.send_command("ECHO", "x" * 200_000)
            connection.read_response()
        self.alert("QuorateTenantNearLocalLimit", tenant="shop")
        self.trouble("local_memory", "shop")

    @staticmethod
    def write_documents(client, numbers):
        for n in numbers:
            client.hset(f"book:{n}", "text", " ".join(f"w{n}x{word}" for word in range(200)))

    def test_indexes_are_near_their_limit(self):
        shop = self.start_tenant(1, index_memory=MB)
        shop.execute_command("FT.CREATE", "books", "SCHEMA", "text", "TEXT")
        with contextlib.suppress(redis.OutOfMemoryError):
            self.write_documents(shop, range(200))
        self.alert("QuorateIndexesNearLimit", tenant="shop")
        self.trouble("index_memory", "shop")

    def test_an_event_stream_drops_events(self):
        self.start(1)
        self.redis.execute_command("EVENTSTREAM", "CREATE", "events", "MAXLEN", 10)
        self.redis.xgroup_create("events", "absent", 0, mkstream=True)
        self.wait("the counter is known", lambda: self.query("quorate_event_stream_dropped_total"))
        for _ in range(20):
            self.redis.incr("key")
        self.alert("QuorateEventsDropped", tenant="default")

    def test_an_index_cannot_be_built(self):
        self.start(2)
        self.write_documents(self.redis, range(200))
        # The leader has the memory to accept the command.
        self.client(self.hosts[1]).config_set("maxmemory", MB)
        self.redis.execute_command("FT.CREATE", "books", "SCHEMA", "text", "TEXT")
        self.alert("QuorateIndexBehind", tenant="default")
        self.trouble("index_paused")

    def test_flash_lacks_disk_and_ram(self):
        self.start(1)
        self.quorate("tenant", "set", "default", "--ram", "16mb")
        self.redis.set("key", "x" * MB)
        self.redis.config_set("flash-max-bytes", MB)
        self.alert("QuorateFlashFull")
        self.trouble("flash_disk")

        # Scripts never move to flash.
        self.redis.config_set("flash-max-bytes", 0)
        for n in range(14):
            self.redis.script_load(f"return {n} -- {'x' * MB}")
        self.alert("QuorateFlashRamTooSmall", tenant="default")
        self.trouble("flash_ram")


class Backups(Scenario):
    def test_backups_fail(self):
        self.start(1, "--backup-dir=backups", "--backup-interval=1s")
        self.wait("a backup is taken", lambda: self.redis.info("persistence")["backups"])
        (self.dir / "backups").rename(self.dir / "moved")
        (self.dir / "backups").write_text("not a folder")
        self.alert("QuorateBackupFails")
        self.alert("QuorateBackupTooOld", sooner=("> 1800", "> 5"))

    def test_an_archive_outgrows_its_limit(self):
        flags = ["--change-log=yes", "--backup-compression=no", "--archive-bytes=4mb"]
        self.start(1, "--backup-dir=backups", *flags)
        self.wait("a backup is taken", lambda: self.redis.incr("n") and self.redis.info("persistence")["backups"])
        for _ in range(35):
            self.redis.set("key", "x" * 100_000)
        self.alert("QuorateArchiveNearLimit", tenant="default")

        for _ in range(100):
            self.redis.set("key", "x" * 100_000)
        self.alert("QuorateArchiveGap")


class Tenants(Scenario):
    def test_only_a_tenant_loses_its_majority(self):
        self.start_tenant(5)
        replicas = self.request("GET", "shards")["shards"][1]["replicas"]
        for replica in replicas[-2:]:
            self.kill(self.hosts[replica["member"] - 1])
        self.alert("QuorateTenantNoLeader", tenant="shop")
        self.trouble("no_leader", "shop")

    def test_moves_wait_for_a_dead_member(self):
        self.start_tenant(3)
        self.kill(self.hosts[2])
        self.trouble("replica_down", "shop")
        for host in self.hosts[:2]:
            self.client(host).config_set("replace-after", "1s")
        self.alert("QuoratePlacementStuck", tenant="shop")
        self.trouble("placement", "shop")

    def test_a_resharding_waits_for_a_dead_member(self):
        self.start(3)
        self.kill(self.hosts[2])
        self.wait("a change is accepted", lambda: self.request("PATCH", "tenants/default", {"shards": 2}))
        self.alert("QuorateReshardingStuck", tenant="default", sooner=("> 1800", "> 5"))
        self.trouble("resharding")

    def test_a_creation_is_interrupted(self):
        self.start(1)
        # While a file has the name of its folder, the tenant's group cannot start and store the password.
        obstacle = self.dir / self.hosts[0] / "tenants"
        obstacle.write_text("not a folder")
        self.assertFalse(self.try_quorate("tenant", "create", "shop"))
        self.kill(self.hosts[0])
        obstacle.unlink()
        self.start_member(0)
        self.trouble("no_password", "shop")

    def break_link(self, client, *flags):
        """Lets a tenant follow another cluster, which then sends a command that exceeds the tenant's limits."""
        self.start_member(3, "--bootstrap", "--change-log=yes")
        start = ["follow", "start", f"redis://{self.hosts[3]}:7001", *flags]
        client.config_set("proto-max-bulk-len", MB)
        self.wait("the link starts", lambda: self.try_quorate(*start))
        self.wait("the link follows", lambda: "following" in self.quorate("follow", "status", *flags))
        self.client(self.hosts[3]).setrange("key", 2 * MB, "x")

    def test_a_link_stops(self):
        self.start(1)
        self.break_link(self.redis)
        self.alert("QuorateLinkStopped")
        self.trouble("link")

    def test_the_link_of_a_tenant_stops(self):
        self.break_link(self.start_tenant(1), "--tenant", "shop")
        self.alert("QuorateLinkStopped", tenant="shop")
        self.trouble("link", "shop")


class Sites(Scenario):
    """Prometheus scrapes the site `eu`."""

    def start_sites(self, through=()):
        self.start(1)
        self.start_member(3, "--bootstrap", through=through)
        self.connect_sites()
        self.us = self.client(self.hosts[3])
        self.redis.set("first", 1)
        self.wait("us has its copy", lambda: self.query("quorate_site_peer_connected == 1"))

    def test_a_peer_is_gone(self):
        self.start_sites()
        self.kill(self.hosts[3])
        self.alert("QuorateSiteUnreachable")

        for batch in range(11):
            members = range(batch * 10_000, batch * 10_000 + 10_000)
            self.redis.sadd(f"set{batch}", "kept", *members)
            self.redis.srem(f"set{batch}", *members)
        self.alert("QuorateSiteTombstones")
        self.trouble("tombstones")

    def test_the_clock_of_a_peer_is_wrong(self):
        self.start_sites(through=with_clock("+1h"))
        self.alert("QuorateSiteClockSkew")
        self.trouble("site", words="clock")

    def test_the_site_is_removed(self):
        self.start_sites()
        self.quorate("site", "remove", "eu", at=3)
        self.alert("QuorateSiteRemoved")
        self.trouble("site", words="removed")

    def test_the_site_is_rolled_back(self):
        self.start_sites()
        data, copy = self.dir / self.hosts[0], self.dir / "copy"
        self.kill(self.hosts[0])
        shutil.copytree(data, copy)
        self.start_member(0)
        self.healthy(voters=1)
        self.client(self.hosts[0]).set("lost", 1)
        self.wait("us has the write", lambda: self.us.exists("lost"))

        self.kill(self.hosts[0])
        shutil.rmtree(data)
        copy.rename(data)
        self.start_member(0)
        self.alert("QuorateSiteRolledBack")
        self.trouble("site", words="rolled back")
