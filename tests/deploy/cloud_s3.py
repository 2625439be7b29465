"""Backups in MinIO, behind a proxy that misbehaves as S3 and networks do. `.ci/long cloud` provides MinIO."""

import base64
import hashlib
import hmac
import http.client
import http.server
import itertools
import json
import os
import ssl
import threading
import time
import unittest.mock
import urllib.parse
from collections import defaultdict
from datetime import UTC, datetime, timedelta

from common import BINARY, Case, get, run

ASSUMED = b"""<AssumeRoleWithWebIdentityResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/"><Credentials>
    <AccessKeyId>temporary</AccessKeyId><SecretAccessKey>hidden</SecretAccessKey><SessionToken>session</SessionToken>
    <Expiration>2099-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleWithWebIdentityResponse>"""

BACKUP_KEY = "AGE-SECRET-KEY-1V6785GTQ556XL5Q4FWYKQVWLZ4QFF3X4TH5AQ57U0JS6S7SPK2LSYRPKAE"
RETENTION = b"""<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>
    <Rule><DefaultRetention><Mode>GOVERNANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>"""
# For MinIO: a KMS with one key, and the host name below which buckets have theirs.
STORE_VARIABLES = {
    "MINIO_KMS_SECRET_KEY": f"backups:{base64.b64encode(bytes(32)).decode()}",
    "MINIO_DOMAIN": "store.test",
}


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

        store = http.client.HTTPConnection(*self.server.upstream)
        store.request(self.command, self.path, self.body or None, dict(self.headers))
        response = store.getresponse()
        headers = [one for one in response.getheaders() if one[0].lower() != "transfer-encoding"]
        body = response.read()
        store.close()
        if fault != "lose":
            self.respond(response.status, body, headers, 0.5 if fault == "cut" else 1)

    do_GET = do_PUT = do_POST = do_HEAD = do_DELETE = forward


def error(status, code):
    return status, f"  <Error><Code>{code}</Code></Error>".encode()


class Store(Case):
    def setUp(self):
        super().setUp()
        self.proxy = self.start_proxy(9001)
        with unittest.mock.patch.dict(os.environ, STORE_VARIABLES):
            variables = self.start_store(self.hosts[4]) | {"AWS_ENDPOINT_URL": f"http://{self.hosts[4]}:9001"}
        variables |= {"HOME": str(self.dir), "QUORATE_ADMIN": f"{self.hosts[0]}:8001", "PATH": os.environ["PATH"]}
        self.enterContext(unittest.mock.patch.dict(os.environ, variables, clear=True))

    def start_proxy(self, port, tls=None):
        proxy = self.enterContext(http.server.ThreadingHTTPServer((self.hosts[4], port), Proxy))
        proxy.upstream = (self.hosts[4], 9000)
        if tls:
            proxy.socket = tls.wrap_socket(proxy.socket, server_side=True)
        # Clients leave when they have read enough.
        proxy.fault = proxy.handle_error = lambda *_: None
        threading.Thread(target=proxy.serve_forever).start()
        self.addCleanup(proxy.shutdown)
        return proxy

    def ask_store(self, method, path, query="", body=b"", headers=None):
        """Sends a signed request to MinIO. Returns the headers and the body of the response, or None after an error."""
        now = datetime.now(UTC).strftime("%Y%m%dT%H%M%SZ")
        digest = hashlib.sha256(body).hexdigest()
        own = {"host": f"{self.hosts[4]}:9000", "x-amz-content-sha256": digest, "x-amz-date": now}
        headers = dict(sorted((own | (headers or {})).items()))

        names = ";".join(headers)
        lines = "".join(f"{name}:{value}\n" for name, value in headers.items())
        canonical = hashlib.sha256("\n".join([method, path, query, lines, names, digest]).encode()).hexdigest()
        scope = f"{now[:8]}/us-east-1/s3/aws4_request"
        signature = b"AWS4the-secret"
        for text in [*scope.split("/"), "\n".join(["AWS4-HMAC-SHA256", now, scope, canonical])]:
            signature = hmac.digest(signature, text.encode(), "sha256")
        fields = f"Credential=the-key/{scope}, SignedHeaders={names}, Signature={signature.hex()}"

        store = http.client.HTTPConnection(self.hosts[4], 9000)
        self.addCleanup(store.close)
        store.request(method, f"{path}?{query}", body, headers | {"authorization": f"AWS4-HMAC-SHA256 {fields}"})
        response = store.getresponse()
        return (response.headers, response.read()) if response.status == 200 else None

    def stored(self, url):
        return self.ask_store("GET", url.removeprefix("s3:/"))

    def start_member(self, *flags, megabytes=0):
        """Starts one member with data that cannot be compressed, and returns a client."""
        self.serve(self.hosts[0], "--bootstrap", *flags)
        self.healthy(voters=1)
        client = self.client(self.hosts[0])
        for number in range(megabytes):
            client.set(f"key{number}", os.urandom(1 << 20))
        return client

    def record(self):
        """Returns a list to which the proxy adds each request from now on."""
        requests = []
        self.proxy.fault = requests.append
        return requests

    def wait_archived(self, client, url):
        """Writes a key after the first backup, and returns that backup and its archive once that has changes."""
        self.wait("there is a backup", lambda: self.backups(url))
        client.set("late", "confidential")
        listed = self.wait("the write is archived", lambda: [one for one in self.backups(url) if one["changes"]])
        return listed[0]["file"], listed[0]["changes"][0]["dir"]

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

    def test_backups_and_archives_are_encrypted_with_a_key_and_by_the_store(self):
        (self.dir / "key").write_text(BACKUP_KEY)
        os.environ.update(QUORATE_BACKUP_KEY_FILE="key", QUORATE_S3_KMS_KEY_ID="backups")
        requests = self.record()
        client = self.start_member("--backup-dir=s3://bucket/auto", "--change-log=yes")
        backup, changes = self.wait_archived(client, "s3://bucket/auto")
        self.assertIn("with 1 keys", self.quorate("restore", backup, "--changes", changes, "--dir", "restored"))
        self.quorate("tenant", "restore", "copy", backup, "--changes", changes)
        self.quorate("export", "s3://bucket/dump.rdb")

        self.kill(self.hosts[0])
        written = {one.path.split("?")[0] for one in requests if one.command == "PUT"}
        self.assertLessEqual({"backup", "segment", "positions", "rdb"}, {path.split(".")[-1] for path in written})
        for path in written:
            headers, body = self.ask_store("GET", path)
            self.assertIn("backups", headers["x-amz-server-side-encryption-aws-kms-key-id"], path)
            self.assertEqual(body.startswith(b"age-encryption.org/v1"), path.endswith((".backup", ".segment")), path)

        del os.environ["QUORATE_BACKUP_KEY_FILE"]
        with self.assertRaisesRegex(AssertionError, "no backup-key-file was given"):
            self.quorate("backup", "list", "s3://bucket/auto")
        with self.assertRaisesRegex(AssertionError, "no backup-key-file was given"):
            self.quorate("restore", backup, "--dir", "other")

    def test_no_object_stays_without_the_kms_key(self):
        self.start_member()
        os.environ["QUORATE_S3_KMS_KEY_ID"] = "unknown"
        with self.assertRaisesRegex(AssertionError, "(?i)kms"):
            self.quorate("backup", "s3://bucket/auto/a.backup")

        def ignores_the_key(request):
            if request.command == "PUT":
                request.respond(200, b"", [("ETag", "1"), ("Content-Length", 0)])
                return "lose"

        os.environ["QUORATE_S3_KMS_KEY_ID"] = "backups"
        self.proxy.fault = ignores_the_key
        with self.assertRaisesRegex(AssertionError, "the store ignores QUORATE_S3_KMS_KEY_ID"):
            self.quorate("backup", "s3://bucket/auto/a.backup")
        self.assertEqual(self.backups(), [])

    def test_a_bucket_with_object_lock_gets_backups_and_archives(self):
        lock = {"x-amz-bucket-object-lock-enabled": "true"}
        self.wait("the bucket exists", lambda: self.ask_store("PUT", "/locked", headers=lock))
        self.assertTrue(self.ask_store("PUT", "/locked", "object-lock=", RETENTION))

        def requires_a_checksum(request):
            """Unlike MinIO, AWS checks each part too."""
            checksum = base64.b64encode(hashlib.md5(request.body).digest()).decode()
            if request.command == "PUT" and request.headers["Content-MD5"] != checksum:
                return error(400, "InvalidRequest")

        self.proxy.fault = requires_a_checksum
        client = self.start_member("--backup-dir=s3://locked/auto", "--change-log=yes", megabytes=10)
        self.quorate("backup", "s3://locked/mine.backup")
        self.assertEqual(self.stored("s3://locked/mine.backup")[0]["x-amz-object-lock-mode"], "GOVERNANCE")
        backup, changes = self.wait_archived(client, "s3://locked/auto")

        def restores_the_write():
            target = f"restored-{time.monotonic_ns()}"
            return "with 11 keys" in self.quorate("restore", backup, "--changes", changes, "--dir", target)

        self.wait("the archive has the last write", restores_the_write)

    def test_parts_have_one_size_which_follows_the_data(self):
        self.start_member(megabytes=20)
        names = (f"s3://bucket/{number}" for number in itertools.count())

        def part_megabytes(*words):
            """The sizes of all parts but the last."""
            requests = self.record()
            self.quorate(*words, next(names))
            return [len(one.body) / (1 << 20) for one in requests if one.command == "PUT"][:-1]

        self.assertEqual(part_megabytes("backup"), [8, 8])

        # 10,000 parts of 8 MB could not hold twice this much.
        tenants = json.dumps({"tenants": [{"name": "default", "used_memory": 70 << 30}]}).encode()
        admin = self.start_proxy(9002)
        admin.upstream = (self.hosts[0], 8001)
        admin.fault = lambda request: (200, tenants) if request.path == "/v1/tenants" else None
        for command in "backup", "export":
            self.assertEqual(part_megabytes(command, "--admin", f"{self.hosts[4]}:9002"), [18])

        os.environ["QUORATE_S3_PART_BYTES"] = str(6 << 20)
        self.assertEqual(part_megabytes("backup"), [6, 6, 6])
        os.environ["QUORATE_S3_PART_BYTES"] = "1000"
        with self.assertRaisesRegex(AssertionError, "QUORATE_S3_PART_BYTES must be"):
            part_megabytes("backup")

    def test_a_custom_endpoint_is_addressed_by_host_name_on_request(self):
        self.start_member()
        os.environ["QUORATE_S3_ADDRESSING_STYLE"] = "virtual"
        with self.assertRaisesRegex(AssertionError, "not an IP address"):
            self.backups()

        (self.dir / "hosts").write_text(f"{self.hosts[4]} store.test bucket.store.test\n")
        with_hosts = ["unshare", "--mount", "sh", "-c", 'mount --bind hosts /etc/hosts && exec "$@"', "sh", BINARY]
        os.environ["AWS_ENDPOINT_URL"] = "http://store.test:9001"
        requests = self.record()
        run(*with_hosts, "backup", "s3://bucket/auto/a.backup", cwd=self.dir)
        self.assertIn("a.backup", run(*with_hosts, "backup", "list", "s3://bucket/auto", cwd=self.dir))
        self.assertEqual({one.headers["host"] for one in requests}, {"bucket.store.test:9001"})
        self.assertTrue(self.stored("s3://bucket/auto/a.backup"))

    def test_the_endpoint_of_s3_does_not_redirect_sts(self):
        sts = self.start_proxy(9002)
        sts.fault = lambda _: (200, ASSUMED)
        requests = []
        self.proxy.fault = lambda request: requests.append(request) or (200, b"<ListBucketResult/>")

        (self.dir / "token").write_text("a.b.c")
        del os.environ["AWS_ACCESS_KEY_ID"]
        os.environ.update(AWS_WEB_IDENTITY_TOKEN_FILE="token", AWS_ENDPOINT_URL_S3=os.environ["AWS_ENDPOINT_URL"])
        os.environ["AWS_ENDPOINT_URL"] = f"http://{self.hosts[4]}:9002"
        self.assertEqual(self.backups(), [])
        self.assertEqual({(one.command, one.headers["x-amz-security-token"]) for one in requests}, {("GET", "session")})

    def test_credentials_from_the_agent_of_a_pod_identity(self):
        def issue(request):
            """The credentials expire so soon that each request to the store asks for new ones."""
            tokens.append(request.headers["Authorization"])
            expires = (datetime.now(UTC) + timedelta(minutes=4)).isoformat()
            fields = {"AccessKeyId": "pod", "SecretAccessKey": "hidden", "Token": f"for-{tokens[-1]}"}
            return 200, json.dumps(fields | {"Expiration": expires}).encode()

        def wait_session(name):
            requests.clear()
            self.wait(name, lambda: any(one.headers["x-amz-security-token"] == name for one in requests))

        tokens = []
        requests = []
        agent = self.start_proxy(9002)
        self.proxy.fault = lambda request: requests.append(request) or (200, b"<ListBucketResult/>")
        (self.dir / "token").write_text("first\n")
        del os.environ["AWS_ACCESS_KEY_ID"]
        os.environ["AWS_CONTAINER_CREDENTIALS_FULL_URI"] = f"http://{self.hosts[4]}:9002/v1/credentials"
        os.environ["AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"] = "token"

        # A missing role must not look like a missing object.
        agent.fault = lambda _: (404, b"no role")
        with self.assertRaisesRegex(AssertionError, "responds with 404; check the role"):
            self.backups()

        agent.fault = issue
        self.start_member("--backup-dir=s3://bucket/auto", "--backup-interval=1s")
        wait_session("for-first")
        (self.dir / "next").write_text("second\n")
        (self.dir / "next").replace(self.dir / "token")
        wait_session("for-second")

        outages = []
        agent.fault = lambda request: outages.append(request) or (503, b"")
        self.wait("the agent fails", lambda: outages[1:])
        wait_session("for-second")
        self.assertNotRegex((self.dir / f"{self.hosts[0]}.log").read_text(), "hidden|for-first|for-second")

    def test_a_private_authority_is_trusted_and_replaced_without_a_restart(self):
        def openssl(line):
            run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-noenc", *line.split(), cwd=self.dir)

        for name in "ca", "other":
            openssl(f"-subj /CN={name} -keyout {name}.key -out {name}.crt")
        extensions = f"-addext subjectAltName=IP:{self.hosts[4]} -addext basicConstraints=CA:FALSE"
        openssl(f"-subj /CN=store -CA ca.crt -CAkey ca.key {extensions} -keyout store.key -out store.crt")
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self.dir / "store.crt", self.dir / "store.key")
        self.start_proxy(9443, tls)

        os.environ.update(AWS_ENDPOINT_URL=f"https://{self.hosts[4]}:9443", AWS_CA_BUNDLE="other.crt")
        with self.assertRaisesRegex(AssertionError, "private authority .* set AWS_CA_BUNDLE"):
            self.backups()
        self.start_member("--backup-dir=s3://bucket/auto", "--backup-interval=2s")
        self.wait("status warns", lambda: "AWS_CA_BUNDLE" in str(self.request("GET", "status")))

        (self.dir / "ca.crt").replace(self.dir / "other.crt")
        self.assertIn("intact", self.quorate("backup", "verify", self.wait("a backup", self.backups)[-1]["file"]))
