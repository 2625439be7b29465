"""Validates the files in deploy/, and forms a group with the command lines in them."""

import json
import re
import shlex
import sys
from pathlib import Path

import yaml

from common import BINARY, DEPLOY, ROOT, TOKEN, Case, get, run

TOOLS = Path(sys.executable).parent


class Packages(Case):
    def local(self, text, host):
        """Replaces the names and paths of a real deployment."""
        text = re.sub(r"\bdb(\d)\b", lambda name: self.hosts[int(name[1]) - 1], text)
        text = re.sub(r"quorate-(\d)\.quorate", lambda name: self.hosts[int(name[1])], text)
        text = re.sub(r"(?<![\w/])/(?=data|etc/|var/|run/|usr/)", f"{self.dir}/{host}/", text)
        return text.replace("0.0.0.0", host)

    def assert_group_works(self, **client):
        self.healthy()
        self.client(self.hosts[1], **client).set("greeting", "hello")
        self.assertEqual(self.client(self.hosts[2], **client).get("greeting"), b"hello")

    def damage_log(self, host):
        """Kills a member, and changes an entry that it has acknowledged. Returns its data directory."""
        self.kill(host)
        segment = min((self.dir / host).glob("**/quorate/wal/*.wal"))
        place = segment.read_bytes().index(b"greeting")
        with open(segment, "r+b") as file:
            file.seek(place)
            file.write(b"G")
        return segment.parents[1]

    def restart(self, host, **environment):
        self.spawn(host, *self.processes[host].args, **environment)

    def wait_logged(self, host, words):
        self.wait(f"{host} logs '{words}'", lambda: words in (self.dir / f"{host}.log").read_text())

    def assert_rebuilds(self, host, environment, **client):
        # Damage at the very end of a log counts as an interrupted write.
        writer = self.client(self.hosts[0], **client)
        for number in range(3):
            writer.set("later", number)
            self.assertEqual(writer.wait(2, 0), 2)

        data = self.damage_log(host)
        self.restart(host, **environment)
        self.wait("it is a new member", lambda: self.healthy()[host]["id"] > 3)
        self.assertTrue((data / "damaged-1/wal").is_dir())
        self.assertEqual(self.client(host, **client).get("greeting"), b"hello")

    def test_dockerfile(self):
        linter = ROOT / "tests/clients/node_modules/.bin/dockerfile-utils"
        self.assertEqual(run(linter, "lint", DEPLOY / "Dockerfile"), "")
        entry = re.search(r"^ENTRYPOINT (.*)", (DEPLOY / "Dockerfile").read_text(), re.M)
        self.assertEqual(json.loads(entry[1]), ["quorate"], "the other files pass only arguments")

    def test_compose(self):
        run(TOOLS / "check-jsonschema", "--builtin-schema", "vendor.compose-spec", DEPLOY / "compose.yaml")
        services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
        for host, service in zip(self.hosts[:3], services.values(), strict=True):
            (secrets := self.dir / host / "run/secrets").mkdir(parents=True)
            for name in service["secrets"]:
                (secrets / name).write_text(f"{TOKEN}\n")
            environment = {name: self.local(value, host) for name, value in service["environment"].items()}
            with_defaults = re.sub(r"\$\{\w+:-(.*?)\}", r"\1", service["command"])
            arguments = shlex.split(self.local(with_defaults, host))
            self.spawn(host, BINARY, *arguments, **environment)
        self.assert_group_works(password=TOKEN)
        run(BINARY, *service["healthcheck"]["test"][2:], "--admin", f"{host}:8001", env=environment)

    def test_kubernetes(self):
        run(TOOLS / "kubernetes-validate", "--strict", DEPLOY / "kubernetes.yaml")
        objects = {one["kind"]: one for one in yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())}
        members = objects["StatefulSet"]
        # Constraints on the spread allow two pods on one node, and a rolling update ignores the disruption budget.
        (apart,) = members["spec"]["template"]["spec"]["affinity"]["podAntiAffinity"][
            "requiredDuringSchedulingIgnoredDuringExecution"
        ]
        self.assertEqual(apart, {"topologyKey": "kubernetes.io/hostname", "labelSelector": members["spec"]["selector"]})
        self.assertEqual(members["spec"]["updateStrategy"]["type"], "OnDelete")
        arguments = " ".join(members["spec"]["template"]["spec"]["containers"][0]["args"]).replace("$(GROUP)", "")
        arguments = arguments.replace("$(MEMBERS)", objects["ConfigMap"]["data"]["members"])
        secrets = dict.fromkeys(["QUORATE_SECRET", "QUORATE_ADMIN_TOKEN", "QUORATE_REQUIREPASS"], TOKEN)
        for pod, host in enumerate(self.hosts[: members["spec"]["replicas"]]):
            line = self.local(arguments.replace("$(POD)", f"quorate-{pod}"), host)
            self.spawn(host, BINARY, *line.split(), **secrets)
        self.assert_group_works(password=TOKEN)
        self.assert_rebuilds(self.hosts[2], secrets, password=TOKEN)

        # Without an intact majority, the damaged members keep their data.
        damaged = {host: self.damage_log(host) for host in self.hosts[:2]}
        for host, data in damaged.items():
            self.restart(host, **secrets)
            self.wait_logged(host, "cannot remove the old member yet")
            self.assertFalse((data / "damaged-1").exists())

        # Members that were interrupted after they had set their data aside create no second cluster.
        for host in self.hosts[:3]:
            self.kill(host)
            data = self.dir / host / "data/quorate"
            aside = data.rename(data.with_name("aside"))
            data.mkdir()
            aside.rename(data / "damaged-1")
            (self.dir / f"{host}.log").unlink()
        for host in self.hosts[:3]:
            self.restart(host, **secrets)
        for host in self.hosts[:3]:
            self.wait_logged(host, "so the process only joins")
            self.wait_logged(host, "cannot join the cluster yet")
        self.assertEqual(list(self.dir.glob("*/data/quorate/IDENTITY")), [])

    def test_archive(self):
        archive = run(DEPLOY / "archive.sh", BINARY, cwd=self.dir).splitlines()[0]
        run("tar", "--extract", "--file", archive, cwd=self.dir)
        root = self.dir / archive.removesuffix(".tar.gz")
        self.assertEqual(run(root / "quorate", "--version"), run(BINARY, "--version"))
        for name in "LICENSE", "docs/tutorial.md", "deploy/systemd/quorate.service", "man/quorate-serve.1":
            self.assertTrue((root / name).is_file(), name)

    def test_debian_package_with_the_file_of_debians_redis(self):
        package = run(DEPLOY / "debian/build.sh", BINARY, cwd=self.dir).splitlines()[0]
        # Only root may read the installed file.
        run("apt-get", "download", "redis-server", cwd=self.dir)
        run("dpkg-deb", "--extract", *self.dir.glob("redis-server*.deb"), self.dir / "redis")
        for number, host in enumerate(self.hosts[:3], 1):
            run("dpkg-deb", "--extract", self.dir / package, root := self.dir / host)
            files = root / "etc/quorate"
            (files / "redis.conf").write_text((self.dir / "redis/etc/redis/redis.conf").read_text())
            for name in ["secret", "admin-token"]:
                (files / name).write_text(f"{TOKEN}\n")
            settings = re.sub(r"# (?=advertise-peer|initial-members|bind)", "", (files / "quorate.conf").read_text())
            (files / "quorate.conf").write_text(self.local(settings.replace("peer db1", f"peer db{number}"), host))
            unit = (root / "usr/lib/systemd/system/quorate.service").read_text()
            self.spawn(host, *self.local(re.search(r"^ExecStart=(.*)", unit, re.M)[1], host).split())
        self.assert_group_works(port=6379)
        self.assert_rebuilds(host, {}, port=6379)

        # The unit also starts a member whose file names no others.
        self.kill(host)
        (files / "quorate.conf").write_text(re.sub(r"(?m)^initial-members.*", "", (files / "quorate.conf").read_text()))
        self.restart(host)
        self.wait_logged(host, "--rebuild has no effect")
        self.wait("it serves", lambda: get(f"http://{host}:8001/v1/status")["applied"])
        self.healthy()

        self.client(host, 6379).config_set("timeout", 77)
        self.client(host, 6379).config_rewrite()
        self.assertIn("\ntimeout 77\n", (files / "quorate.conf").read_text())
        (self.dir / "quorate.service").write_text(self.local(unit, host))
        self.assertNotIn("quorate.service", run("systemd-analyze", "verify", "--man=no", self.dir / "quorate.service"))
        self.assertIn("Creating user 'quorate'", run("systemd-sysusers", "--dry-run", f"--root={root}"))
        self.assertIn(r"initial\-members", run("zcat", root / "usr/share/man/man1/quorate-serve.1.gz"))
        script = root / "usr/share/bash-completion/completions/quorate"
        complete = f". {script}; COMP_WORDS=(quorate ser) COMP_CWORD=1; _quorate quorate ser quorate; echo $COMPREPLY"
        self.assertEqual(run("bash", "-c", complete), "serve\n")
