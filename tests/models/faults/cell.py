"""A run has its own network, mounts and processes, and its zones can be cut off. So nothing is left behind however it ends.

In it a run may fill a small disk and cut network links, and be root without touching the machine. Its first process
is a shell: that one takes in what is orphaned, and when it dies the kernel ends all the others.
"""

from __future__ import annotations

import asyncio
import shutil
import subprocess
from collections.abc import Sequence

from sixfold_functions.volume.protocol import placement

_UNSHARE = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "--")
_INIT = '"$@"; exit $?'
"""Not `exec`: the shell must stay."""


def unavailable_reason() -> str:
    """Why no cell can be had here; empty where one can."""
    missing = [tool for tool in ("unshare", "nsenter", "setpriv", "ip", "mount") if shutil.which(tool) is None]
    if missing:
        return f"{', '.join(missing)} is missing (on Debian: apt-get install util-linux iproute2)"
    probe = subprocess.run(
        [*_UNSHARE, "ip", "link", "add", "name", "tried", "type", "veth", "peer", "name", "other"],
        capture_output=True,
        text=True,
    )
    return "" if probe.returncode == 0 else f"namespaces cannot be made: {probe.stderr.strip()}"


def run(command: Sequence[str]) -> int:
    """Run `command` in a cell; its exit code. Whatever ends this process ends all that is in it."""
    argv = ["setpriv", "--pdeathsig", "KILL", "--", *_UNSHARE, "sh", "-c", _INIT, "sh", *command]
    return subprocess.run(argv).returncode


HUB = "10.11.0.1"
"""Where the broker listens, on every side of the links."""
_NUMBER = {zone: number for number, zone in enumerate(placement.ZONES, 1)}


def ip(*args: str, inside: int | None = None) -> None:
    """`ip …`, in the namespace of process `inside` or here. Raises CalledProcessError with what it said."""
    enter = [] if inside is None else ["nsenter", f"--net=/proc/{inside}/ns/net"]
    subprocess.run([*enter, "ip", *args], check=True, capture_output=True, text=True)


class Zones:
    """The zones' namespaces, which live as long as a process of each; in a cell they all end with it."""

    def __init__(self) -> None:
        self._holders: dict[str, asyncio.subprocess.Process] = {}

    async def open(self) -> None:
        """Make them, and their links."""
        ip("address", "add", f"{HUB}/32", "dev", "lo")
        for zone, number in _NUMBER.items():
            holder = await asyncio.create_subprocess_exec(
                "unshare", "--net", "sh", "-c", "echo made; read forever", stdin=-1, stdout=-1
            )
            assert holder.stdout is not None
            await holder.stdout.readline()
            self._holders[zone] = holder
            ip("link", "add", "name", f"zone-{zone}", "type", "veth", "peer", "name", "hub", "netns", str(holder.pid))
            ip("address", "add", f"10.11.{number}.1/30", "dev", f"zone-{zone}")
            ip("link", "set", f"zone-{zone}", "up")
            ip("link", "set", "lo", "up", inside=holder.pid)
            ip("address", "add", f"10.11.{number}.2/30", "dev", "hub", inside=holder.pid)
            ip("link", "set", "hub", "up", inside=holder.pid)
            ip("route", "add", "default", "via", f"10.11.{number}.1", inside=holder.pid)

    def enter(self, zone: str) -> Sequence[str]:
        return ("nsenter", f"--net=/proc/{self._holders[zone].pid}/ns/net", "--")

    def cut(self, zone: str) -> None:
        """Nothing goes in or out any more; connections stay as they are, and no process is notified."""
        ip("link", "set", f"zone-{zone}", "down")

    def join(self, zone: str) -> None:
        """The link is back."""
        ip("link", "set", f"zone-{zone}", "up")

    async def close(self) -> None:
        for holder in self._holders.values():
            assert holder.stdin is not None
            holder.stdin.close()
            await holder.wait()
