"""Types the commands of the page, as its reader does. Only the ports differ, so that it can run beside another system."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tests.support import leftovers
from tests.support.brokers import free_port
from tests.support.pages import ROOT, Page

PAGE = Page(ROOT / "docs" / "web-application.md")
FIRST_REQUEST = "Serve the first request"
COMMAND_TIMEOUT_S = 600


class StoryError(Exception):
    """A command failed, or did not do what the page says."""


class Typed(NamedTuple):
    """A command that has succeeded. Its times are Unix seconds."""

    command: str
    output: str
    started: float
    ended: float


def list_commands(heading: str) -> list[str]:
    """Returns the commands in a section of the page."""
    return [line for block in PAGE.select_blocks(heading) if block.kind == "bash" for line in block.lines]


class Reader:
    """A user with a shell in `directory`. `transcript.txt` there has the commands with their output."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.history: list[Typed] = []
        self._balancer_port = free_port()
        self.url = f"http://127.0.0.1:{self._balancer_port}"
        self._environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "SIXFOLD_", "GIT_"))},
            **{f"GIT_{role}_NAME": "Ada" for role in ("AUTHOR", "COMMITTER")},
            **{f"GIT_{role}_EMAIL": "ada@example.com" for role in ("AUTHOR", "COMMITTER")},
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "no_proxy": "127.0.0.1",
        }

    def follow(self, heading: str) -> None:
        """Runs the commands in a section of the page. Raises StoryError."""
        for command in list_commands(heading):
            self.run(command)

    def run(self, command: str) -> str:
        """Runs one command in a shell of its own, and returns its output. Raises StoryError."""
        print(f"$ {command}", file=sys.stderr, flush=True)
        started = time.time()
        result = subprocess.run(
            ["bash", "-o", "pipefail", "-c", self._adapt(command)],
            cwd=self.directory,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        with (self.directory / "transcript.txt").open("a") as transcript:
            transcript.write(f"$ {command}\n{result.stderr}{result.stdout}\n")
        if result.returncode:
            raise StoryError(f"`{command}` failed with exit code {result.returncode}:\n{result.stdout}{result.stderr}")
        self.history.append(Typed(command, result.stdout, started, time.time()))
        if command.startswith("sixfold mysql create"):
            self._set_database_port(result.stdout)
        return result.stdout

    def find(self, beginning: str) -> Typed:
        """Returns the first command with this beginning."""
        return next(typed for typed in self.history if typed.command.startswith(beginning))

    def _adapt(self, command: str) -> str:
        if command.startswith("sixfold up"):
            return f"{command} --port 0"
        if command.startswith("sixfold deploy balancers create"):
            return f"{command} --port {self._balancer_port}"
        if command.startswith("curl"):
            return f"{command.replace('http://127.0.0.1:8080', self.url)} --fail-with-body --no-progress-meter"
        return command

    def _set_database_port(self, output: str) -> None:
        """Does what the page says for a machine on which 3306 is taken."""
        port = re.findall(r"mysql://admin@127\.0\.0\.1:(\d+)", output)[0]
        settings = self.directory / "shop" / "deploy" / "settings.sh"
        settings.write_text(settings.read_text().replace("DATABASE_PORT=3306", f"DATABASE_PORT={port}"))


@contextlib.contextmanager
def open_shell(directory: Path) -> Iterator[Reader]:
    """Lets `directory` stand for a clone. Ends the system and the deployed servers that the block leaves there."""
    (directory / "examples").symlink_to(ROOT / "examples")
    reader = Reader(directory)
    try:
        yield reader
    finally:
        if leftovers.find_processes(directory):
            with contextlib.suppress(StoryError):
                reader.run("sixfold down")
        for pid in leftovers.find_processes(directory):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
