"""Processes for the tests of deploy/ and of the dashboard. QUORATE names the binary."""

import json
import os
import random
import signal
import subprocess
import tempfile
import time
import unittest
import urllib.request
from pathlib import Path

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "deploy"
BINARY = Path(os.environ.get("QUORATE", ROOT / "target/debug/quorate")).resolve()
TOKEN = "a-token"
TIMEOUT = 120


def run(*command, **options):
    done = subprocess.run(command, capture_output=True, text=True, **options)
    assert done.returncode == 0, f"{command}:\n{done.stdout}{done.stderr}"
    return done.stdout + done.stderr


def get(url, method="GET", body=None):
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
    request = urllib.request.Request(url, body and json.dumps(body).encode(), headers, method=method)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT) as response:
        return json.load(response)


class Case(unittest.TestCase):
    """Each machine is a loopback address of its own, so that members keep the ports of the files."""

    # The limit only separates a test that hangs from a slow machine.
    limit_seconds = 1800

    def limit_time(self):
        """Starts the time limit of this test, in place of any other."""
        signal.signal(signal.SIGALRM, lambda *_: self.fail(f"the test has not ended within {self.limit_seconds} s"))
        signal.alarm(self.limit_seconds)
        self.addCleanup(signal.alarm, 0)

    def setUp(self):
        self.limit_time()
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))
        network = f"127.{random.randrange(200, 250)}.{random.randrange(250)}"
        self.hosts = [f"{network}.{number}" for number in range(1, 6)]
        self.processes = {}

    def spawn(self, host, *command, **environment):
        with open(self.dir / f"{host}.log", "a") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | environment, cwd=self.dir)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        self.processes[host] = process

    def serve(self, host, *flags):
        founders = ["--initial-members", ",".join(f"{h}:8001" for h in self.hosts[:3])]
        origin = [] if {"--join", "--bootstrap"} & set(flags) else founders
        addresses = ["--bind", host, "--peer", f"{host}:17001", "--admin", f"{host}:8001"]
        self.spawn(host, BINARY, "serve", "--dir", host, *addresses, *origin, *flags)

    def start_store(self, host):
        """Starts MinIO with the bucket `bucket`, and returns the variables for it."""
        (self.dir / "store/bucket").mkdir(parents=True, exist_ok=True)
        keys = {"MINIO_ROOT_USER": "the-key", "MINIO_ROOT_PASSWORD": "the-secret"}
        quiet = {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off", "HOME": str(self.dir)}
        self.spawn("store", "minio", "server", "store", f"--address={host}:9000", **keys, **quiet)
        variables = dict(zip(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"], keys.values(), strict=True))
        return variables | {"AWS_ENDPOINT_URL": f"http://{host}:9000"}

    def kill(self, host):
        self.processes[host].kill()
        self.processes[host].wait()

    def client(self, host, port=7001, **options):
        return self.enterContext(redis.Redis(host, port, retry=Retry(NoBackoff(), 0), **options))

    def request(self, method, path, body=None):
        return get(f"http://{self.hosts[0]}:8001/v1/{path}", method, body)

    def create_tenant(self, name, **options):
        """Returns a client once the tenant has its shards. Its password is its name."""
        body = {"name": name, "password": name, **options}
        self.wait(f"{name} is created", lambda: self.request("POST", "tenants", body))
        self.wait(f"{name} has its shards", lambda: not self.request("GET", "shards")["resharding"])
        return self.client(self.hosts[0], username=f"{name}.default", password=name)

    def add_site(self):
        """Makes `default` the site `eu`, and a single member on the fourth machine the site `us`."""
        self.serve(self.hosts[3], "--bootstrap")
        self.connect_sites()

    def connect_sites(self):
        eu, us = self.hosts[0], self.hosts[3]
        body = {"name": "eu", "addresses": [f"{eu}:7001"], "token": "0" * 16}
        self.wait("eu is active", lambda: self.request("POST", "site", body)["site"]["state"] == "active")
        joining = body | {"name": "us", "addresses": [f"{us}:7001"], "via": body["addresses"]}
        self.wait("us has joined", lambda: get(f"http://{us}:8001/v1/site/join", "POST", joining))

    def wait(self, what, probe, timeout=TIMEOUT):
        deadline, last = time.monotonic() + timeout, None
        while time.monotonic() < deadline:
            try:
                if last := probe():
                    return last
            except OSError as error:
                last = error
            time.sleep(0.2)
        logs = "".join(f"\n== {log.name}\n{log.read_text()[-2000:]}" for log in sorted(self.dir.glob("*.log")))
        self.fail(f"timed out until {what}: {last}{logs}")

    def healthy(self, voters=3):
        """Waits for the group, and returns its members by host."""

        def probe():
            members = get(f"http://{self.hosts[0]}:8001/v1/members")["members"]
            is_settled = all(member["health"] == "ok" and member["applied"] for member in members)
            return is_settled and sum(member["voter"] for member in members) == voters and members

        return {member["admin"].split(":")[0]: member for member in self.wait("the group is healthy", probe)}
