"""Commands that ask the operator at a terminal."""

import os
import subprocess

import redis

from common import BINARY, TIMEOUT, Case, run


class Terminal(Case):
    def test_a_tenant_is_deleted_only_after_its_name_was_typed(self):
        for host in self.hosts[:3]:
            self.serve(host, "--election-timeout-ms", "2000")
        self.healthy()
        tenant = [BINARY, "tenant", "--admin", f"{self.hosts[0]}:8001"]
        password = run(*tenant, "create", "shop").split("only this once:")[1].split()[0]
        with redis.Redis(self.hosts[0], 7001, username="shop.default", password=password) as client:
            client.set("cart", "full")
        self.assertNotIn(password, run(*tenant, "list", "--json"))

        for typed, is_deleted in (b"\n", False), (b"yes\n", False), (b"shop\n", True):
            keyboard, terminal = os.openpty()
            self.addCleanup(os.close, keyboard)
            self.addCleanup(os.close, terminal)
            os.write(keyboard, typed)
            done = subprocess.run([*tenant, "delete", "shop"], stdin=terminal, capture_output=True, timeout=TIMEOUT)
            self.assertIn(b"To confirm, type its name", done.stderr)
            self.assertEqual((done.returncode == 0, "shop" not in run(*tenant, "list")), (is_deleted, is_deleted))
