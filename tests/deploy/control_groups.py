"""Control groups with a limit of memory and no swap, in version 1 or 2.

They are children of this process's own group, so every limit of that group still applies to them.
"""

import contextlib
import os
from pathlib import Path


class Unavailable(Exception):
    """This process cannot create such groups."""


def counter(file, name):
    """A figure of a file whose lines have a name and a number; None if it has no such line."""
    lines = (line.split() for line in file.read_text().splitlines())
    return next((int(words[1]) for words in lines if words[:1] == [name]), None)


class Group:
    def __init__(self, path):
        self.path = path

    def launcher(self):
        """The words that run a command in this group. It enters first, so that it can detect the limit."""
        return ["sh", "-c", 'echo $$ > "$0" && exec "$@"', self.path / "cgroup.procs"]

    def limit_swap(self, name, value):
        if (self.path / name).exists():
            (self.path / name).write_text(str(value))
        elif counter(Path("/proc/meminfo"), "SwapTotal:"):
            raise Unavailable("this machine has swap, and its kernel cannot keep a control group from using it")


class GroupV1(Group):
    def limit(self, limit_bytes):
        (self.path / "memory.limit_in_bytes").write_text(str(limit_bytes))
        self.limit_swap("memory.memsw.limit_in_bytes", limit_bytes)
        # A group inherits this switch, with which the kernel would suspend a process instead of killing it.
        if counter(self.path / "memory.oom_control", "oom_kill_disable"):
            (self.path / "memory.oom_control").write_text("0")

    def kills(self):
        return counter(self.path / "memory.oom_control", "oom_kill")


class GroupV2(Group):
    def limit(self, limit_bytes):
        (self.path / "memory.max").write_text(str(limit_bytes))
        self.limit_swap("memory.swap.max", 0)

    def kills(self):
        return counter(self.path / "memory.events", "oom_kill")


def own_group():
    # Version 2 is listed last, and controls memory only if version 1 does not.
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if "memory" in controllers.split(","):
            return GroupV1(Path(f"/sys/fs/cgroup/memory{path}"))
        if not controllers:
            return GroupV2(Path(f"/sys/fs/cgroup{path}"))
    raise Unavailable("this process is in no control group for memory")


def create_child(parent, name, cleanup):
    path = parent.path / f"quorate-{os.getpid()}-{name}"
    path.mkdir()
    cleanup.callback(path.rmdir)
    return type(parent)(path)


def let_children_have_limits(own, cleanup):
    """Version 2 allows that only in a group without processes, so this process moves to a child meanwhile."""
    switch = own.path / "cgroup.subtree_control"
    if "memory" in switch.read_text().split():
        return
    if "memory" not in (own.path / "cgroup.controllers").read_text().split():
        raise Unavailable(f"{own.path} has no memory controller")

    pid = str(os.getpid())
    if (own.path / "cgroup.procs").read_text().split() != [pid]:
        raise Unavailable(f"other processes share {own.path}; CONTRIBUTING.md shows how to give the test its own group")

    (create_child(own, "test", cleanup).path / "cgroup.procs").write_text(pid)
    cleanup.callback((own.path / "cgroup.procs").write_text, pid)
    switch.write_text("+memory")
    cleanup.callback(switch.write_text, "-memory")


@contextlib.contextmanager
def limited_groups(names, limit_bytes):
    """Yields a group for each name, and then removes the groups. Their processes must have ended by then."""
    with contextlib.ExitStack() as cleanup:
        try:
            own = own_group()
            if isinstance(own, GroupV2):
                let_children_have_limits(own, cleanup)

            groups = {name: create_child(own, name, cleanup) for name in names}
            for group in groups.values():
                group.limit(limit_bytes)
                if group.kills() is None:
                    raise Unavailable("this kernel does not count the kills in a control group")
        except OSError as error:
            raise Unavailable(f"this process cannot create control groups: {error}") from None
        yield groups
