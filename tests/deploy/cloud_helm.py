"""Runs the Helm chart against a real API server. `.ci/long cloud` provides the programs and the network."""

import contextlib
import itertools
import json
import random
import subprocess
import sys
import threading
import time
import urllib.request
from pathlib import Path

import redis
import yaml
from kubelet import CORE, GATEWAY, OPENER, Kubelets, api, secret, start_control_plane
from redis.backoff import NoBackoff
from redis.retry import Retry

from common import BINARY, DEPLOY, ROOT, Case, run

CHART = DEPLOY / "helm"
SHOP = {"username": "shop.default", "password": "shop"}


def output(*command):
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


class Chart(Case):
    def test_the_manifest_is_current_and_rendering_is_repeatable(self):
        self.assertEqual(output(DEPLOY / "kubernetes-render.sh"), (DEPLOY / "kubernetes.yaml").read_text())
        options = "--set=tls.issuerRef.name=ca,monitoring.serviceMonitor=true,monitoring.alerts=true"
        rendered = output("helm", "template", "db", CHART, options)
        self.assertEqual(output("helm", "template", "db", CHART, options), rendered)

        objects = {one["kind"]: one for one in yaml.safe_load_all(rendered)}
        self.assertEqual(objects["PrometheusRule"]["spec"], yaml.safe_load((CHART / "alerts.yml").read_text()))
        self.assertLessEqual({"Certificate", "ServiceMonitor"}, objects.keys())
        (self.dir / "all.yaml").write_text(rendered)
        run(Path(sys.executable).parent / "kubernetes-validate", "--strict", self.dir / "all.yaml")
        for wrong in ["members=0", "member=3", "resources.memory=4G", "backups.url=gs://bucket"]:
            with self.assertRaisesRegex(AssertionError, "schema"):
                run("helm", "template", CHART, "--set", wrong)

    def test_maxmemory_fits_the_limit_unless_the_values_choose_it(self):
        cases = [
            ("resources.maxmemoryPercent=auto", "4Gi", "3156mb"),
            ("resources.memory=1430Mi", "1430Mi", "1024mb"),
            ("resources.memory=2048Gi", "2048Gi", "1677601mb"),
            ("resources.memory=128Mi", "128Mi", "64mb"),
            ("resources.maxmemoryPercent=70", "4Gi", "2867mb"),
            ("resources.maxmemoryPercent=0", None, None),
            ("resources.maxmemoryPercent=null", None, None),
            ("settings.maxmemory=1gb", "4Gi", "1gb"),
        ]
        for value, limit, maxmemory in cases:
            objects = yaml.safe_load_all(output("helm", "template", "db", CHART, "--set", value))
            members = next(one for one in objects if one["kind"] == "StatefulSet")
            container = members["spec"]["template"]["spec"]["containers"][0]
            flags = dict(word.split("=", 1) for word in container["args"] if "=" in word)
            self.assertEqual(container["resources"].get("limits", {}).get("memory"), limit, value)
            self.assertEqual(flags.get("--maxmemory"), maxmemory, value)

        for wrong in ["91", "most"]:
            with self.assertRaisesRegex(AssertionError, "schema"):
                run("helm", "template", CHART, "--set", f"resources.maxmemoryPercent={wrong}")

    def helm(self, release, *values):
        common = ["tls.existingSecret=tls", "backups.existingSecret=store", f"backups.endpoint=http://{GATEWAY}:9000"]
        common += ["settings.election-timeout-ms=2000", "settings.shutdown-timeout=2", "settings.segment-bytes=8mb"]
        try:
            run("helm", "upgrade", "--install", release, CHART, "--set", ",".join([*common, *values]))
        except AssertionError as error:
            logs = "".join(f"\n== {log.name}\n{log.read_text()[-1500:]}" for log in self.dir.glob(f"{release}-*.log"))
            raise AssertionError(f"{error}{logs}") from None

    def pods(self):
        return {
            pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in api(f"{CORE}/pods?labelSelector=app=db")["items"]
        }

    def endpoints(self, release):
        """The addresses and the port to which the Service for clients leads."""
        path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices?labelSelector=kubernetes.io/service-name="
        return [
            (endpoint["addresses"][0], next(port["port"] for port in part["ports"] if port["name"] == "redis"))
            for part in api(f"{path}{release}-clients")["items"]
            for endpoint in part["endpoints"] or []
            if endpoint["conditions"]["ready"]
        ]

    def connect(self, release, **login):
        host, port = random.choice(self.wait("the Service has a pod", lambda: self.endpoints(release)))
        tls = {"ssl": True, "ssl_cert_reqs": "none", "ssl_check_hostname": False}
        return redis.Redis(host, port, socket_timeout=10, retry=Retry(NoBackoff(), 0), **tls, **login)

    def admin(self, path, method="GET", body=None):
        headers = {"Authorization": f"Bearer {secret('db')['QUORATE_ADMIN_TOKEN']}", "Content-Type": "application/json"}
        url = f"https://{self.endpoints('db')[0][0]}:8001/v1/{path}"
        request = urllib.request.Request(url, body and json.dumps(body).encode(), headers, method=method)
        with OPENER.open(request, timeout=60) as response:
            return json.load(response)

    def voters(self):
        return {one["peer"].split(".")[0]: one for one in self.admin("members")["members"] if one["voter"]}

    def write(self, acknowledged, done):
        numbers = itertools.count()
        while not done.wait(0.1):
            with contextlib.suppress(redis.RedisError), self.connect("db", **SHOP) as client:
                while not done.wait(0.05):
                    client.set(key := f"key{next(numbers)}", key)
                    acknowledged.append(key.encode())

    def create_secrets(self, store):
        certificate = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc"
        for line in [
            f"{certificate} -subj /CN=ca -keyout ca.key -out ca.crt",
            f"""{certificate} -subj /CN=db -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key
                -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:*.db.default.svc,DNS:*.copy.default.svc""",
            "kubectl create secret generic tls --from-file=tls.crt,tls.key,ca.crt",
        ]:
            run(*line.split(), cwd=self.dir)
        api(f"{CORE}/secrets", "POST", {"metadata": {"name": "store"}, "stringData": store})

    def test_the_life_of_a_cluster(self):
        start_control_plane(self)
        kubelets, store = Kubelets(self), self.start_store(GATEWAY)
        self.create_secrets(store)

        # An installation of the last release takes the new manifest, whose pods are admitted.
        run("kubectl", "create", "namespace", "old")
        run("kubectl", "label", "namespace", "old", "pod-security.kubernetes.io/enforce=restricted")
        apply = ["kubectl", "apply", "--namespace=old", "--filename"]
        self.assertIn("would violate", run(*apply, ROOT / "tests/releases/0.4.0/kubernetes.yaml"))
        self.assertNotIn("would violate", run(*apply, DEPLOY / "kubernetes.yaml"))

        values = ["backups.url=s3://bucket/db", "backups.interval=10s", "service.sentinel=true", "service.cluster=true"]
        self.helm("db", *values)
        secrets, first = secret("db"), self.pods()
        shown = {pod: (member["zone"], member["maxmemory"]) for pod, member in self.voters().items()}
        self.assertEqual(shown, {f"db-{n}": (f"zone-{n}", 3156 * 2**20) for n in range(3)})
        self.admin("tenants", "POST", {"name": "shop", "password": "shop", "shards": 2})
        acknowledged, done = [], threading.Event()
        writer = kubelets.start(lambda: self.write(acknowledged, done))
        self.addCleanup(writer.join)
        self.addCleanup(done.set)

        # Without a permit, an upgrade stops nothing.
        values.append("image=quorate:next")
        permit = f"members/{self.admin('members')['leader']}/permit"
        self.wait("an operator has the permit", lambda: self.admin(permit, "POST"))
        with self.assertRaisesRegex(AssertionError, "has the permit until"):
            self.helm("db", *values, "upgrade.timeoutSeconds=3")
        self.assertEqual(self.pods(), first)
        self.admin(permit, "DELETE")

        # While a pod is not ready, it replaces only that one.
        kubelets.broken.add("db-1")
        with self.assertRaisesRegex(AssertionError, "stops no further member"):
            self.helm("db", *values, "upgrade.timeoutSeconds=15")
        self.assertEqual([name for name, uid in self.pods().items() if uid == first[name]], ["db-0", "db-2"])
        kubelets.broken.clear()
        self.helm("db", *values)
        upgraded = self.pods()
        self.assertFalse(upgraded.items() & first.items())

        self.helm("db", *values, "members=5")
        self.assertEqual(len(self.voters()), 5)
        self.wait("a new member has a replica", lambda: any(m["replicas"] for m in self.admin("shards")["members"][3:]))
        self.helm("db", *values)
        self.wait("two volumes are gone", lambda: len(api(f"{CORE}/persistentvolumeclaims")["items"]) == 3)
        self.assertEqual((self.voters().keys(), self.pods(), secret("db")), (first.keys(), upgraded, secrets))

        run("kubectl", "delete", "--wait=false", "persistentvolumeclaim/data-db-0", "pod/db-0")
        self.wait("it is a new member", lambda: self.voters().get("db-0", {}).get("id", 0) > 5)
        self.wait("all are ready", lambda: len(self.endpoints("db")) == 3)
        done.set()
        writer.join()
        self.assertGreater(len(acknowledged), 100)
        with self.connect("db", **SHOP) as client:
            self.assertEqual(client.mget(acknowledged), acknowledged)

        def backups():
            listed = json.loads(run(BINARY, "backup", "list", "--json", "s3://bucket/db", env=store))["backups"]
            return [backup["file"] for backup in listed if backup["taken_ms"] > written_ms]

        # One may have begun before the last write.
        written_ms = time.time() * 1000
        *_, last = self.wait("the store has all writes", lambda: backups()[1:])
        run("helm", "uninstall", "db")
        self.helm("copy", f"backups.restore={{{last}}}")
        with self.connect("copy", **SHOP) as client:
            self.assertEqual(client.mget(acknowledged), acknowledged)
