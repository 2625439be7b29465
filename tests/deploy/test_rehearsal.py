"""Runs the commands of the rehearsal in docs/production.md, for a cluster with a password and encrypted backups."""

import re

from pages import Page, blocks

from common import ROOT, run

# Only for tests.
KEY = "AGE-SECRET-KEY-1V6785GTQ556XL5Q4FWYKQVWLZ4QFF3X4TH5AQ57U0JS6S7SPK2LSYRPKAE"
PASSWORD = "the-password"


class Rehearsal(Page):
    def setUp(self):
        super().setUp()
        section = (ROOT / "docs/production.md").read_text().split("\n## Rehearse a restore")[1]
        # A directory stands in for the store.
        self.store = self.dir / "store"
        section = re.sub(r"^ +", "", section, flags=re.M).replace("s3://BUCKET/PREFIX", str(self.store))
        self.write, self.prepare, self.list, self.restore, self.serve, self.read = blocks(section, "sh")

        for name in "db1", "spare":
            self.create_namespace(name)
            run(*self.on(name, "ip link set lo up"))
            (self.dir / name / "backup.key").write_text(f"{KEY}\n")
            (self.dir / name / "password").write_text(f"{PASSWORD}\n")

    def succeeds(self, name, script):
        done = self.shell(name, script)
        self.assertEqual(done.returncode, 0, f"{script}\n{done.stdout}{done.stderr}")
        return done.stdout

    def start_cluster(self):
        backups = f"--backup-dir {self.store} --backup-key-file backup.key --change-log yes"
        start = f"exec quorate serve --bootstrap --dir data --requirepass-file password {backups}"
        self.spawn("db1", *self.on("db1", start), **self.environment)
        write = f"REDISCLI_AUTH={PASSWORD} redis-cli -p 7001 SET before 1"
        self.wait("there is a backup", lambda: self.shell("db1", write) and list(self.store.glob("*.backup")))

    def restore_newest(self):
        """Returns what `restore` prints, if the newest backup has changes."""
        listed = self.succeeds("spare", self.prepare + self.list)
        found = re.findall(r"(\S+\.backup)\n.*--changes (\S+)", listed)
        if not found:
            return ""

        backup, changes = found[-1]
        restore = self.restore.replace("BACKUP", backup).replace("CHANGES", changes)
        return self.succeeds("spare", f"rm -rf rehearsal\n{self.prepare}{restore}")

    def test_the_copy_has_the_last_write_and_needs_the_password(self):
        self.start_cluster()
        self.assertEqual(self.succeeds("db1", self.write), "OK\n")
        written = self.succeeds("db1", f"REDISCLI_AUTH={PASSWORD} redis-cli -p 7001 GET rehearsal")

        # The page waits for a fixed time instead.
        self.wait("the write is archived", lambda: "with 2 keys" in self.restore_newest())
        self.kill("db1")
        self.assertTrue(next(self.store.glob("*.backup")).read_bytes().startswith(b"age-encryption.org"))

        self.spawn("spare", *self.on("spare", f"{self.prepare}exec {self.serve}"), **self.environment)
        self.wait("the copy serves", lambda: self.shell("spare", self.read).stdout == f"{written}2\n")
        self.assertIn("NOAUTH", self.shell("spare", "redis-cli -p 7001 GET rehearsal").stdout)
        self.assertIn("token", self.shell("spare", "quorate backup stolen.backup").stderr)

        without_key = self.shell("spare", self.list)
        self.assertEqual(without_key.returncode, 1, without_key.stdout)
        self.assertIn("--backup-key-file", without_key.stderr)
