"""Types the commands of docs/tutorial.md into two terminals, and compares their output with the page."""

import contextlib
import os
import re
import signal
import subprocess

from pages import Page, blocks

from common import ROOT, TIMEOUT

TEXT = (ROOT / "docs/tutorial.md").read_text()
MACHINE = "laptop"
REPORT = "python3 shop.py report"


def commands():
    """Returns each command of the page with the output that follows it."""
    return re.findall(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", "".join(blocks(TEXT, "console")), re.M)


def resembles(output, shown):
    """Compares the output of `quorate`, whose numbers, units, roles and widths vary. `...` matches any lines."""

    def normalize(text):
        text = re.sub(r"(?<![\w.:])\d+(\.\d+)?( [KM]?B)?(?![\w.])", "N", text)
        text = re.sub(r"(leader|follower)$", "ROLE", text, flags=re.M)
        return [" ".join(line.split()) for line in text.splitlines()]

    pattern = "".join(r"(?:.*\n)*?" if line == "..." else re.escape(line) + "\n" for line in normalize(shown))
    return re.fullmatch(pattern, "".join(f"{line}\n" for line in normalize(output)))


class Tutorial(Page):
    def setUp(self):
        super().setUp()
        self.create_namespace(MACHINE)
        self.assertEqual(self.shell(MACHINE, "ip link set lo up").returncode, 0)
        (application,) = blocks(TEXT, "python")
        (self.dir / MACHINE / "shop.py").write_text(application)

    def open_terminal(self, name, program):
        with open(self.dir / f"{name}.log", "a") as log:
            terminal = subprocess.Popen(
                self.on(MACHINE, f"exec {program}"),
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                env=os.environ | self.environment,
                start_new_session=True,
            )
        self.addCleanup(self.close_terminal, terminal)
        return terminal

    def close_terminal(self, terminal):
        """Also ends the jobs in the background. `quorate dev` waits for its members."""
        terminal.stdin.close()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(terminal.pid, signal.SIGTERM)
        terminal.wait(TIMEOUT)

    def screen(self, name):
        return (self.dir / f"{name}.log").read_text()

    def type(self, command):
        """Runs a command in the second terminal, which keeps its variables and jobs, and returns the output."""
        start = len(self.screen("second"))
        self.second.stdin.write(f'{{ {command}\n}} </dev/null; echo "[status $?]"\n'.encode())
        self.second.stdin.flush()

        def finished():
            return re.match(r"(.*)\[status (\d+)\]\n", self.screen("second")[start:], re.S)

        output, status = self.wait(f"'{command}' has finished", finished, 5 * TIMEOUT).groups()
        self.assertEqual(status, "0", f"{command}:\n{output}")
        self.assertNotIn("Traceback", output, "the shop has failed in the background")
        return output

    def leader_process(self):
        for port in 7001, 7002, 7003:
            info = self.shell(MACHINE, f"redis-cli -p {port} INFO").stdout
            if "role:master" in info:
                return re.search(r"^process_id:(\d+)", info, re.M)[1]

    def kill_leader(self, command):
        """The only command that the test changes, because the page cannot know the id of the process."""
        self.type(re.sub(r"\d+$", self.wait("a member leads", self.leader_process), command))
        (failover,) = blocks(TEXT, "text")
        self.wait("dev has logged the failover", lambda: resembles(self.screen("first"), f"...\n{failover}"))
        self.wait("the member is back", lambda: " is back as " in self.screen("first"))

    def start_sales(self, command):
        before = self.type(REPORT)
        self.type(command)
        self.wait("the sales have begun", lambda: self.type(REPORT) != before)

    def run_and_compare(self, command, shown):
        if command.startswith("kill "):
            self.kill_leader(command)
        elif command.endswith("&"):
            self.start_sales(command)
        elif command == "quorate shard list":
            self.wait("the leaders have settled", lambda: resembles(self.type(command), shown))
        elif command.startswith("quorate "):
            output = self.type(command)
            self.assertTrue(resembles(output, shown), f"{command} printed:\n{output}\nThe page shows:\n{shown}")
        else:
            self.assertEqual(self.type(command), shown, command)

    def test_the_commands_print_what_the_page_shows(self):
        (start, introduction), *rest = commands()
        first = self.open_terminal("first", start)
        self.wait("dev has introduced the cluster", lambda: resembles(self.screen("first"), introduction))

        self.second = self.open_terminal("second", "bash")
        for command, shown in rest:
            self.run_and_compare(command, shown)

        first.send_signal(signal.SIGINT)
        self.assertEqual(first.wait(TIMEOUT), 0, self.screen("first"))
