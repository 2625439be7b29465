"""Runs the commands for three machines in docs/deploy.md."""

import re
import shutil

from pages import Page, blocks

from common import ROOT, run

MACHINES = {"db1": "10.0.0.1", "db2": "10.0.0.2", "db3": "10.0.0.3"}
REDIS_CONF = """\
bind 127.0.0.1 -::1
protected-mode yes
port 6379
daemonize yes
dir ./
save 3600 1
appendonly no
"""


class Readme(Page):
    def setUp(self):
        super().setUp()
        sections = (ROOT / "docs/deploy.md").read_text().split("\n## ")
        (section,) = (section for section in sections if section.startswith("Run a cluster\n"))
        self.create_secrets, self.start, self.use = blocks(section, "sh")
        (self.dir / "hosts").write_text("".join(f"{address} {name}\n" for name, address in MACHINES.items()))
        (files := self.dir / "files").mkdir()
        (files / "redis.conf").write_text(REDIS_CONF)
        run("sh", "-ec", self.create_secrets, cwd=files)

        # The bridge has a namespace of its own, so the network of this machine does not change.
        self.create_namespace("switch")
        run(*self.on("switch", "ip link add br0 type bridge; ip link set br0 up"))
        for name, address in MACHINES.items():
            shutil.copytree(files, self.dir / name)
            pid = self.create_namespace(name)
            cable = f"ip link add {name} type veth peer name eth0 netns {pid}; ip link set {name} master br0 up"
            run(*self.on("switch", cable))
            run(*self.on(name, f"ip address add {address}/24 dev eth0; ip link set eth0 up; ip link set lo up"))

    def test_three_machines_form_a_group(self):
        for name in MACHINES:
            start = self.start.strip().replace("--advertise-peer db1", f"--advertise-peer {name}")
            self.assertEqual(self.shell(name, f"{start} --check-config").returncode, 0)
            self.spawn(name, *self.on(name, f"exec {start}"), **self.environment)

        def works():
            output = self.shell("db3", self.use).stdout
            return len(re.findall(r"(leader|follower) +yes +ok", output)) == 3 and output.endswith("OK\n") and output

        status = self.wait("the commands of the page work", works)
        for name in MACHINES:
            self.assertRegex(status, f"{name}:6379 +{name}:17001 +{name}:8001")
        self.assertIn("NOAUTH", self.shell("db1", "redis-cli -h db3 GET greeting").stdout)
        self.kill("db1")
        get = "REDISCLI_AUTH=$(cat password) redis-cli -h db3 GET greeting"
        self.wait("the other two serve", lambda: self.shell("db1", get).stdout == "hello\n")

    def test_a_member_without_addresses_names_what_is_missing(self):
        first_line = self.start.split("\\")[0]
        for flags in "--check-config", "":
            done = self.shell("db1", f"exec {first_line} {flags}")
            self.assertEqual(done.returncode, 1, done.stdout)
            for setting in "admin", "admin-token", "peer", "advertise-peer", "secret":
                self.assertIn(f"'{setting}'", done.stderr)
