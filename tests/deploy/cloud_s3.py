"""Backups in MinIO, behind a proxy that misbehaves as S3 and networks do. `.ci/long cloud` provides MinIO."""

import http.client
import http.server
import itertools
import json
import os
import threading
import time
import unittest.mock
import urllib.parse
from collections import defaultdict
from datetime import UTC, datetime

from common import BINARY, Case, get, run

ASSUMED = b"""<AssumeRoleWithWebIdentityResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/"><Credentials>
    <AccessKeyId>temporary</AccessKeyId><SecretAccessKey>hidden</SecretAccessKey><SessionToken>session</SessionToken>
    <Expiration>2099-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleWithWebIdentityResponse>"""


class Proxy(http.server.BaseHTTPRequestHandler):
    """The server's `fault` chooses what happens to each request."""

    def log_message(self, *_):
        pass

    def respond(self, status, body, headers=(), share=1):
        self.send_response(status)
        for name, value in headers or [("Content-Length", len(body))]:
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body[: int(len(body) * share)])

    def forward(self):
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        match fault := self.server.fault(self):
            case (status, body):
                return self.respond(status, body)
            case "delay":
                time.sleep(0.3)
            case "damage":
                self.body = self.body[:-1] + bytes([self.body[-1] ^ 1])

        store = http.client.HTTPConnection(self.server.server_address[0], 9000)
        store.request(self.command, self.path, self.body or None, dict(self.headers))
        response = store.getresponse()
        headers, body = [one for one in response.getheaders() if one[0] != "Transfer-Encoding"], response.read()
        store.close()
        if fault != "lose":
            self.respond(response.status, body, headers, 0.5 if fault == "cut" else 1)

    do_GET = do_PUT = do_POST = do_HEAD = do_DELETE = forward


def error(status, code):
    return status, f"  <Error><Code>{code}</Code></Error>".encode()


class Store(Case):
    def setUp(self):
        super().setUp()
        self.proxy = self.enterContext(http.server.ThreadingHTTPServer((self.hosts[4], 9001), Proxy))
        # Clients leave when they have read enough.
        self.proxy.fault = self.proxy.handle_error = lambda *_: None
        threading.Thread(target=self.proxy.serve_forever).start()
        self.addCleanup(self.proxy.shutdown)

        variables = self.start_store(self.hosts[4]) | {"AWS_ENDPOINT_URL": f"http://{self.hosts[4]}:9001"}
        variables |= {"HOME": str(self.dir), "QUORATE_ADMIN": f"{self.hosts[0]}:8001", "PATH": os.environ["PATH"]}
        self.enterContext(unittest.mock.patch.dict(os.environ, variables, clear=True))

    def quorate(self, *words):
        return run(BINARY, *words, cwd=self.dir)

    def backups(self, url="s3://bucket/auto"):
        return json.loads(self.quorate("backup", "list", "--json", url))["backups"]

    def test_transfers_survive_faults_and_leave_no_half_object(self):
        self.serve(self.hosts[0], "--bootstrap")
        self.healthy(voters=1)
        values = {f"key{n}": os.urandom(1 << 20) for n in range(20)}
        self.client(self.hosts[0]).mset(values)

        faults = defaultdict(lambda: itertools.cycle([error(503, "SlowDown"), "cut", "cut", "delay"]))
        faults["PUT"] = itertools.cycle(["damage", "lose", error(400, "RequestTimeout"), None])
        faults["POST"] = itertools.cycle([error(200, "InternalError"), "lose", None])
        self.proxy.fault = lambda request: next(faults[request.command])
        backup, rdb = "s3://bucket/a b+ü&/all.backup", "s3://bucket/dump.rdb"
        self.quorate("backup", backup)
        self.quorate("export", rdb)
        self.assertIn("20 keys", self.quorate("backup", "verify", backup))
        self.assertIn("20 keys", self.quorate("restore", backup, "--dir", "restored"))
        self.quorate("tenant", "restore", "copy", backup, "--from", "default")
        for source in backup, rdb, "s3://bucket/":
            self.client(self.hosts[0]).flushall()
            self.quorate("import", source)
            self.assertTrue(self.client(self.hosts[0]).mget(values.keys()) == list(values.values()))

        self.proxy.fault = lambda request: error(403, "AccessDenied") if "partNumber=2" in request.path else None
        refusals = {backup: "already exists", backup.replace("all", "half"): "AccessDenied", "gs://b/k": "only s3://"}
        for url, refusal in (refusals | {"s3://other/key": "NoSuchBucket", "s3://bucket/": "a folder"}).items():
            with self.assertRaisesRegex(AssertionError, refusal):
                self.quorate("backup", url)
        self.assertEqual([listed["file"] for listed in self.backups("s3://bucket/a b+ü&")], [backup])

    def test_one_member_takes_the_backups_and_another_continues_its_archive(self):
        flags = ["--backup-dir=s3://bucket/auto", "--backup-interval=2s", "--backup-keep=1000", "--change-log=yes"]
        for host in self.hosts[:3]:
            self.serve(host, *flags, "--election-timeout-ms=2000")
        members = self.healthy()
        *_, before, base = self.wait("there are backups", lambda: self.backups()[2:] and self.backups())
        (taker,) = {json.loads(self.quorate("backup", "verify", "--json", b["file"]))["member"] for b in (before, base)}
        first, *others = sorted(members, key=lambda host: members[host]["id"] != taker)
        os.environ["QUORATE_ADMIN"], client = f"{others[0]}:8001", self.client(others[0])
        self.quorate("backup", "s3://bucket/auto/mine.backup")

        self.proxy.fault = lambda _: error(403, "AccessDenied")
        client.set("during", "the outage")
        self.wait("status warns", lambda: "AccessDenied" in str(get(f"http://{first}:8001/v1/status")))
        time.sleep(0.5)
        moment = datetime.now(UTC)
        time.sleep(0.5)
        client.flushall()
        self.kill(first)
        self.proxy.fault = lambda _: None

        def archives():
            (listed,) = (backup for backup in self.backups() if backup["file"] == base["file"])
            return [one["dir"] for one in listed["changes"] if one["until_ms"] > moment.timestamp() * 1000]

        point = ["--changes", *self.wait("the archive has caught up", archives), "--until", moment.isoformat()]
        self.assertIn("with 1 keys", self.quorate("restore", base["file"], "--dir", "restored", *point))
        self.quorate("import", base["file"], *point)
        self.assertEqual(client.get("during"), b"the outage")
        self.assertIn("tenant default", self.quorate("backup", "list"))

        for host in others:
            self.client(host).config_set("backup-keep", 1)
        mine, _ = self.wait("old backups are gone", lambda: len(left := self.backups()) == 2 and left)
        self.assertEqual(mine["file"], "s3://bucket/auto/mine.backup")
        for host in members:
            self.assertNotRegex((self.dir / f"{host}.log").read_text(), "the-key|the-secret")
        self.assertFalse((self.dir / "s3:").exists())

    def test_credentials_from_a_file_and_a_web_identity_and_paged_listings(self):
        keys = [f"{name.lower()} = {os.environ.pop(name)}\n" for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")]
        with self.assertRaisesRegex(AssertionError, "no credentials"):
            self.backups()
        (self.dir / ".aws").mkdir()
        (self.dir / ".aws/credentials").write_text("".join(["[default]\n", *keys]))
        self.assertEqual(self.backups(), [])

        def store(request):
            requests.append(request)
            if request.command == "POST":
                return 200, ASSUMED
            more = "<IsTruncated>true</IsTruncated><NextContinuationToken>a+b=</NextContinuationToken>"
            key, more = ("2", "") if "continuation-token=a%2Bb%3D" in request.path else ("1", more)
            return (
                200,
                f"<ListBucketResult>{more}<Contents><Key>auto/{key}.backup</Key></Contents></ListBucketResult>".encode(),
            )

        requests, self.proxy.fault = [], store
        (self.dir / "token").write_text("a.b.c\n")
        os.environ.update(AWS_WEB_IDENTITY_TOKEN_FILE="token", AWS_ROLE_ARN="arn:role")
        self.assertEqual([one["file"][-8:] for one in self.backups()], ["1.backup", "2.backup"])
        self.assertEqual(urllib.parse.parse_qs(requests[0].body)[b"WebIdentityToken"], [b"a.b.c"])
        self.assertEqual({one.headers["x-amz-security-token"] for one in requests[1:]}, {"session"})
