"""A machine that boots the real systemd: namespaces with their own processes, /etc, /opt, /srv, /var and /usr/local/bin.

It shares the network and all other files with the tests. It has none of the distribution's units.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import uuid
from collections.abc import Iterator
from pathlib import Path

from tests.conftest import missing
from tests.support.waiting import eventually_sync

from sixfold.machine import platform

_SYSTEMD = Path("/lib/systemd/systemd")
_TARGETS = ("sysinit", "basic", "multi-user", "shutdown")
_BOOT = f"""set -e
for path in /opt/*; do  # Python may be installed there
    if [ -d "$path" ] && [ "$path" != /opt/codedeploy-agent ]; then mkdir -p "$0$path"; mount --rbind "$path" "$0$path"; fi
done
for name in etc opt srv var usr/local/bin; do mount --rbind "$0/$name" "/$name"; done
for path in /run /lib/systemd/system /lib/systemd/system-generators /sys/fs/cgroup; do mount -t tmpfs -o mode=755 none $path; done
mount -t cgroup2 none /sys/fs/cgroup
mount --bind -o ro /proc/sys /proc/sys
exec env -i container=test {_SYSTEMD} --system --unit=multi-user.target --log-target=null --show-status=no"""


class SystemdMachine:
    """`disk` has the files that survive a reboot."""

    def __init__(self, disk: Path, cgroup: Path) -> None:
        self.disk = disk
        self._cgroup = cgroup
        self._launcher: subprocess.Popen[bytes] | None = None
        self._pid = 0

    @property
    def prefix(self) -> list[str]:
        """Runs a command as root on the machine, until the next boot."""
        return ["nsenter", f"--target={self._pid}", "--mount", "--pid", "--cgroup"]

    def run(self, *command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run([*self.prefix, *command], capture_output=True, text=True, check=False)

    def boot(self) -> None:
        """Returns when systemd has started the enabled units."""
        self._cgroup.mkdir()
        join = ["sh", "-ec", 'echo $$ >"$0/cgroup.procs"; exec "$@"', str(self._cgroup)]
        namespaces = ["--mount", "--propagation=private", "--pid", "--mount-proc", "--cgroup", "--uts", "--kill-child"]
        command = [*join, "unshare", *namespaces, "sh", "-c", _BOOT, str(self.disk)]
        self._launcher = launcher = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)

        def has_started() -> bool:
            assert launcher.poll() is None, "systemd has ended"
            children = [pid for pid in platform.process_ids() if _get_parent(pid) == launcher.pid]
            if not children or platform.read_process_file(children[0], "comm") != b"systemd\n":
                return False
            [self._pid] = children
            return self.run("systemctl", "is-system-running").stdout.strip() in ("running", "degraded")

        eventually_sync(has_started, "systemd has started")

    def power_off(self) -> None:
        """Kills all processes of the machine."""
        if self._launcher is None:
            return
        self._launcher.send_signal(signal.SIGKILL)
        self._launcher.wait()
        self._launcher = None
        eventually_sync(lambda: "populated 0" in (self._cgroup / "cgroup.events").read_text(), "the machine is off")
        for directory, _, _ in os.walk(self._cgroup, topdown=False):
            os.rmdir(directory)


@contextlib.contextmanager
def run_machine(disk: Path) -> Iterator[SystemdMachine]:
    """Creates a machine's files in `disk`, and runs it during the block."""
    if os.geteuid() != 0 or not _SYSTEMD.exists():
        missing("a machine with systemd needs root, and the package systemd")
    machine = SystemdMachine(disk, _find_own_cgroup() / f"sixfold-test-{uuid.uuid4().hex}")
    for name in ("opt", "srv", "var/lib", "var/log", "usr/local/bin"):
        (disk / name).mkdir(parents=True)
    subprocess.run(["cp", "-a", "/etc", str(disk / "etc")], check=True)
    units = disk / "etc/systemd/system"
    shutil.rmtree(units, ignore_errors=True)
    units.mkdir(parents=True)
    for target in _TARGETS:
        (units / f"{target}.target").write_text("[Unit]\nDefaultDependencies=no\n")
    # There is no journal.
    (disk / "etc/systemd/system.conf").write_text("[Manager]\nDefaultStandardOutput=null\n")
    (units / "service.d").mkdir()
    (units / "service.d/log.conf").write_text("[Service]\nStandardOutput=append:/var/log/services.log\n")
    try:
        machine.boot()
        yield machine
    finally:
        machine.power_off()


def _find_own_cgroup() -> Path:
    memberships = platform.read_process_file(os.getpid(), "cgroup").decode().splitlines()
    paths = [line.removeprefix("0::/") for line in memberships if line.startswith("0::/")]
    candidates = [Path(root, path) for root in ("/sys/fs/cgroup", "/sys/fs/cgroup/unified") for path in paths]
    writable = [path for path in candidates if os.access(path / "cgroup.subtree_control", os.W_OK)]
    if not writable:
        missing("a machine with systemd needs a control group (version 2) that it can write")
    return writable[0]


def _get_parent(pid: int) -> int:
    fields = platform.read_process_file(pid, "stat").rpartition(b")")[2].split()
    return int(fields[1]) if fields else 0
