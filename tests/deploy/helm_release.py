"""Releases of the Helm chart in the cluster of `kubelet.py`, with a client that writes all the time.

The variable CHART names another chart.
"""

import contextlib
import itertools
import json
import os
import random
import re
import subprocess
import threading
import time
import unittest
import urllib.request
from pathlib import Path

import redis
from kubelet import CORE, GATEWAY, OPENER, Kubelets, api, in_url, secret, start_control_plane
from redis.backoff import NoBackoff
from redis.retry import Retry

from common import BINARY, DEPLOY, Case, run

CHART = Path(os.environ.get("CHART", DEPLOY / "helm"))
APPS = "/apis/apps/v1/namespaces/default"
JOBS = "/apis/batch/v1/namespaces/default/jobs"
# The end of the name of a hook's pod.
HOOK = re.compile(r"-(prepare|roll)-\w+$")
# Members elect no new leader while the machine is merely busy, and stop soon.
COMMON = ["settings.election-timeout-ms=2000", "settings.shutdown-timeout=1", "settings.segment-bytes=8mb"]
COMMON += ["settings.heartbeat-ms=200"]
STORE = ["backups.existingSecret=store", f"backups.endpoint=http://{GATEWAY}:9000"]

# A developer who is short of time can leave out these tests.
thorough = unittest.skipIf(os.environ.get("QUORATE_CI_BRIEF"), "QUORATE_CI_BRIEF is set")


class Failed(AssertionError):
    """Helm has failed. The text is its output."""


class Cloud(Case):
    """The tests of a module share the control plane and the store, so each needs its own names."""

    shared = None

    def setUp(self):
        if Cloud.shared is None:
            self.start_shared()
        self.limit_time()

        self.dir, self.kubelets, self.store = self.shared.dir, self.shared.kubelets, self.shared.store
        self.addCleanup(lambda: self.assertEqual(self.kubelets.errors, []))
        self.addCleanup(self.kubelets.reset)
        self.kubelets.errors.clear()
        # A timeout shows all logs.
        for log in self.dir.glob("*-*.log"):
            log.unlink()

    @staticmethod
    def start_shared():
        shared = Case()
        shared.setUp()
        unittest.addModuleCleanup(shared.doCleanups)
        unittest.addModuleCleanup(setattr, Cloud, "shared", None)

        start_control_plane(shared)
        shared.kubelets, shared.store = Kubelets(shared), shared.start_store(GATEWAY)
        keys = {name: value for name, value in shared.store.items() if "KEY" in name}
        create_secret("store", keys)
        shared.wait("the store is ready", lambda: OPENER.open(f"http://{GATEWAY}:9000/minio/health/cluster"), 600)
        Cloud.shared = shared

    def wait(self, what, probe, timeout=300):
        return super().wait(what, probe, timeout)

    def fail_hook_at(self, words):
        """Fails the next hook that logs these words. Unlike a short timeout, this works on a busy machine."""

        def on_output(pod, line):
            if HOOK.search(pod.name) and re.search(words, line):
                self.kubelets.on_output = lambda pod, line: None
                pod.crash()

        self.kubelets.on_output = on_output

    def fails_at(self, words):
        """Expects Helm to fail, because its hook is stopped once it logs these words."""
        self.fail_hook_at(words)
        return self.rejects(words)

    def rejects(self, words):
        """Expects Helm to fail, and to show these words."""
        return self.assertRaisesRegex(Failed, words)


def create_secret(name, data):
    api(f"{CORE}/secrets", "POST", {"metadata": {"name": name}, "stringData": data})


def is_ready(pod):
    conditions = pod["status"].get("conditions", [])
    is_running = "deletionTimestamp" not in pod["metadata"]
    return is_running and any(one["type"] == "Ready" and one["status"] == "True" for one in conditions)


class Release:
    def __init__(self, case, name, *values):
        self.case, self.release, self.values = case, name, [*COMMON, *values]
        # The name of its objects.
        self.name = name
        self.chart = CHART
        self.has_tls = any(value.startswith("tls.") for value in values)
        # The user that writes; by default, `default`.
        self.login = None
        self.acknowledged, self.numbers = [], itertools.count()
        self.writer = self.process = None
        case.addCleanup(self.remove)

    # Helm

    def helm(self, *arguments):
        with subprocess.Popen(["helm", *arguments], stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as self.process:
            output = self.process.stdout.read().decode()
        if self.process.returncode != 0:
            failure = Failed(output)
            logs = sorted(self.case.dir.glob(f"{self.name}-*.log"), key=lambda log: log.stat().st_mtime)[-8:]
            failure.add_note("".join(f"\n== {log.name}\n{log.read_text()[-1500:]}" for log in logs))
            raise failure
        return output

    def upgrade(self, *values, flags=()):
        """Installs or upgrades the release, with its own values and these."""
        settings = [f"--set={value}" for value in [*self.values, *values]]
        return self.helm("upgrade", "--install", self.release, self.chart, "--timeout=10m", *settings, *flags)

    def deployed(self):
        """The number of the last revision that has succeeded."""
        history = json.loads(self.helm("history", self.release, "--output=json", "--max=1000"))
        return max(one["revision"] for one in history if one["status"] == "deployed")

    def rollback(self, revision):
        self.helm("rollback", self.release, str(revision), "--timeout=10m")

    def uninstall(self):
        self.helm("uninstall", self.release, "--ignore-not-found")
        self.case.wait("the pods are gone", lambda: not self.pods())

    def delete_volumes(self):
        run("kubectl", "delete", "persistentvolumeclaims", f"--selector=app={self.name}")

    def delete_secret(self):
        api(f"{CORE}/secrets/{self.name}", "DELETE")

    def remove(self):
        self.stop_writing()
        self.case.kubelets.reset()
        self.helm("uninstall", self.release, "--ignore-not-found")
        for path in f"{APPS}/statefulsets/{self.name}", f"{JOBS}/{self.name}-prepare", f"{JOBS}/{self.name}-roll":
            api(f"{path}?propagationPolicy=Background", "DELETE")
        self.case.wait("the pods are gone", lambda: not self.pods())

    # Kubernetes

    def list(self, kind):
        return {one["metadata"]["name"]: one for one in api(f"{CORE}/{kind}?labelSelector=app={self.name}")["items"]}

    def pods(self):
        return {name: pod["metadata"]["uid"] for name, pod in self.list("pods").items()}

    def volumes(self):
        return {name: claim["metadata"]["uid"] for name, claim in self.list("persistentvolumeclaims").items()}

    def addresses(self):
        """The hosts and ports to which the Service for clients leads."""
        if self.case.kubelets.has_ipv6:
            # The control plane gives its Services only IPv4.
            return [(pod["status"]["podIP"], 7001) for pod in self.list("pods").values() if is_ready(pod)]
        path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices?labelSelector=kubernetes.io/service-name="
        return [
            (endpoint["addresses"][0], next(port["port"] for port in part["ports"] if port["name"] == "redis"))
            for part in api(f"{path}{self.name}-clients")["items"]
            for endpoint in part["endpoints"] or []
            if endpoint["conditions"]["ready"]
        ]

    # The cluster

    def any_address(self):
        if not (addresses := self.addresses()):
            raise OSError("the Service has no pod")
        return random.choice(addresses)

    def connect(self, login=None):
        host, port = self.any_address()
        login = login or {"password": secret(self.name).get("QUORATE_REQUIREPASS")}
        tls = {"ssl": True, "ssl_cert_reqs": "none", "ssl_check_hostname": False} if self.has_tls else {}
        return redis.Redis(host, port, socket_timeout=10, retry=Retry(NoBackoff(), 0), **tls, **login)

    def call(self, *command, login=None):
        """Runs a command that can be repeated, on any pod. A busy machine may cause an election at any time."""

        def attempt():
            try:
                with self.connect(login) as client:
                    return [client.execute_command(*command)]
            except redis.RedisError as error:
                raise OSError(error) from None

        return self.case.wait(f"a pod runs {command[0]}", attempt)[0]

    def setting(self, name):
        return self.call("CONFIG GET", name)[name]

    def admin(self, path, method="GET", body=None):
        token = secret(self.name)["QUORATE_ADMIN_TOKEN"]
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        url = f"http{'s' * self.has_tls}://{in_url(self.any_address()[0])}:8001/v1/{path}"
        request = urllib.request.Request(url, body and json.dumps(body).encode(), headers, method=method)
        with OPENER.open(request, timeout=60) as response:
            return json.load(response)

    def voters(self):
        members = self.case.wait("a pod lists the members", lambda: self.admin("members"))["members"]
        return {one["peer"].split(".")[0]: one for one in members if one["voter"]}

    def create_tenant(self):
        """From now on, the client writes to a tenant with two shards, whose replicas move when members come and go."""

        def exists():
            if any(tenant["name"] == "shop" for tenant in self.admin("tenants")["tenants"]):
                return True
            self.admin("tenants", "POST", {"name": "shop", "password": "shop", "shards": 2})

        self.case.wait("the tenant exists", exists)
        self.case.wait("it has its shards", lambda: not self.admin("shards")["resharding"])
        self.login = {"username": "shop.default", "password": "shop"}

    def clusters(self):
        """The UUIDs of all clusters that a pod has served."""
        logs = [
            log
            for log in self.case.dir.glob("*.log")
            if re.fullmatch(rf"{self.name}(-witness|-learner)?-\d+", log.stem)
        ]
        return {found for log in logs for found in re.findall(r" ready .*group=\"?([-0-9a-f]{36})", log.read_text())}

    def forget_clusters(self):
        for log in self.case.dir.glob(f"{self.name}-*.log"):
            log.unlink()

    def back_up(self, url):
        """Returns the URL of a backup with all writes so far."""
        token = secret(self.name)["QUORATE_ADMIN_TOKEN"]

        def attempt():
            file = f"{url}/{time.time_ns()}.backup"
            command = [BINARY, "backup", file, f"--admin={self.any_address()[0]}:8001", f"--token={token}"]
            done = subprocess.run(command, env=self.case.store, capture_output=True, text=True)
            if done.returncode != 0:
                raise OSError(done.stderr)
            return file

        return self.case.wait("the store has a backup", attempt)

    # The client

    def start_writing(self):
        self.is_done = threading.Event()
        self.writer = self.case.kubelets.start(self.write)

    def write(self):
        while not self.is_done.wait(0.2):
            with contextlib.suppress(redis.RedisError, OSError), self.connect(self.login) as client:
                # Connect anew now and then, so that each pod behind the Service gets writes.
                for _ in range(10):
                    client.set(key := f"key{next(self.numbers)}", key)
                    self.acknowledged.append(key.encode())
                    time.sleep(0.2)

    def stop_writing(self):
        if self.writer:
            self.is_done.set()
            self.writer.join()
        self.writer = None

    def assert_has(self, keys):
        self.case.assertEqual(self.call("MGET", *keys, login=self.login), keys)

    # The whole

    def state(self):
        """What a rejected operation must leave as it is."""
        members = api(f"{APPS}/statefulsets/{self.name}")["spec"]
        marks = [claim["metadata"].get("annotations") for claim in self.list("persistentvolumeclaims").values()]
        return members, self.pods(), self.volumes(), marks, {pod: one["id"] for pod, one in self.voters().items()}

    def assert_healthy(self, members=3, witnesses=0, learners=0):
        """One cluster runs in all pods, has all acknowledged writes, accepts more, and allows a node to be drained."""
        case, voters = self.case, {f"{self.name}-{number}" for number in range(members)}
        voters |= {f"{self.name}-witness-{number}" for number in range(witnesses)}
        names = voters | {f"{self.name}-learner-{number}" for number in range(learners)}
        case.wait("the surplus pods are gone", lambda: self.pods().keys() == names)
        case.wait("the surplus volumes are gone", lambda: self.volumes().keys() == {f"data-{name}" for name in names})
        case.wait("the Service has all pods", lambda: len(self.addresses()) == members + learners)
        case.wait("the right pods vote", lambda: self.voters().keys() == voters)
        case.assertEqual(len(self.admin("members")["members"]), len(names))
        case.wait("no member drains", lambda: {one["state"] for one in self.admin("shards")["members"]} == {"up"})
        budget = f"/apis/policy/v1/namespaces/default/poddisruptionbudgets/{self.name}"
        case.wait("a node can be drained", lambda: api(budget)["status"]["disruptionsAllowed"] == 1)

        for name, pod in self.list("pods").items():
            revision = api(f"{APPS}/statefulsets/{name.rsplit('-', 1)[0]}")["status"]["updateRevision"]
            case.assertEqual(pod["metadata"]["labels"]["controller-revision-hash"], revision)
        for claim in self.list("persistentvolumeclaims").values():
            case.assertNotIn("quorate/leaving", claim["metadata"].get("annotations", {}))

        if self.writer:
            before = len(self.acknowledged)
            case.wait("it accepts writes", lambda: len(self.acknowledged) > before)
        if self.acknowledged:
            self.assert_has(self.acknowledged.copy())
        case.assertEqual(len(self.clusters()), 1, self.clusters())
