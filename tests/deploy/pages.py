"""Runs the commands of a page as they are. Each machine is a network namespace, which needs root and iproute2."""

import os
import re
import subprocess
import sys
from pathlib import Path

from common import BINARY, TIMEOUT, Case


def blocks(text, language):
    """Returns the contents of the code blocks in one language."""
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.S | re.M)


class Page(Case):
    """Commands find the binary as `quorate`, and the Python of the tests, with its libraries, as `python3`."""

    def setUp(self):
        super().setUp()
        (self.dir / "bin").mkdir()
        (self.dir / "bin/quorate").symlink_to(BINARY)
        self.environment = {"PATH": f"{self.dir / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}"}
        (self.dir / "hosts").touch()
        self.holders = {}

    def create_namespace(self, name):
        """The namespace has no name, and ends with its processes."""
        (self.dir / name).mkdir(exist_ok=True)
        script = f"mount --bind {self.dir / 'hosts'} /etc/hosts; echo created; exec cat"
        command = ["unshare", "--net", "--mount", "sh", "-ec", script]
        holder = self.enterContext(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        self.assertEqual(holder.stdout.readline(), b"created\n", "this test needs root")
        self.holders[name] = holder.pid
        return holder.pid

    def on(self, name, script):
        enter = ["nsenter", f"--target={self.holders[name]}", "--net", "--mount"]
        return [*enter, "sh", "-ec", f"cd {self.dir / name}; {script}"]

    def shell(self, name, script):
        environment = os.environ | self.environment
        return subprocess.run(self.on(name, script), capture_output=True, text=True, env=environment, timeout=TIMEOUT)
