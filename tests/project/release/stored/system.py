"""Runs the system of the stored data, for the generator and for the test."""

from __future__ import annotations

import contextlib
import hashlib
import json
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

from examples.demo.system import environment
from tests.framework.cli.commands import Sixfold
from tests.support import brokers, tree
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import eventually_sync

from sixfold.bus import open_bus
from sixfold.catalog import load_catalog
from sixfold.process import Process
from sixfold_functions.mysql.keys import Keys
from sixfold_functions.shared.root_key import unseal_secrets

DIRECTORY = Path(__file__).parent
APP = str(DIRECTORY / "shop.py")
GREETER = str(DIRECTORY / "greeter" / "greeter.py")
APP_OPTIONS = ("--app", APP, "--app", GREETER)
BUSES = ("embedded", "kafka")
ORIGINAL_ROOT = Path("/srv/sixfold-stored")
"""Where the generator ran."""
SNAPSHOT_KEYS = Keys(bytes(32))
SNAPSHOT_FILES = {"ibdata1": b"rows", "ib_logfile0": bytes(1 << 20)}
KAFKA_SETTINGS = """
log.initial.task.delay.ms=86400000
log.cleaner.backoff.ms=86400000
offsets.retention.minutes=2147483647
log.index.size.max.bytes=4096
"""
"""The broker must not delete old records and offsets."""


def compute_checksums(directory: Path) -> str:
    """Returns the text of the file SHA256SUMS for the data of one version."""
    paths = sorted(path for path in directory.iterdir() if path.name != "SHA256SUMS")
    return "".join(f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n" for path in paths)


class System(Sixfold):
    """A system whose files are all below `root`."""

    def __init__(self, root: Path) -> None:
        super().__init__(root / "data")
        self.root = root
        self.bus_url = "embedded:"
        self.passphrase_option = ("--passphrase-file", str(root / "passphrase"))
        self.working_copy = root / "working-copy"

    @contextlib.contextmanager
    def run_broker(self) -> Iterator[None]:
        """Runs Kafka during the block, with the records that `root` has."""
        directory = self.root / "kafka"
        try:
            self.bus_url = f"kafka://{brokers.start_local(directory, settings=KAFKA_SETTINGS)}"
            yield
        finally:
            brokers.kill_local(directory)

    @contextlib.contextmanager
    def run_services(self) -> Iterator[None]:
        """Runs `sixfold up` during the block."""
        try:
            self.run_ok("kms", "unseal", *self.passphrase_option)
            with tree.run_detached(self, "--bus", self.bus_url):
                yield
        finally:
            unseal_secrets.drop(self.data_dir)

    @contextlib.contextmanager
    def run_application(self) -> Iterator[None]:
        """Runs the functions of shop.py during the block."""
        with (self.root / "shop.log").open("w") as log:
            process = subprocess.Popen([*self.command, "run", APP], stdout=log, stderr=log, env=self.environment)
        try:
            yield
        finally:
            process.terminate()
            process.wait(HANG_TIMEOUT_S)

    @contextlib.asynccontextmanager
    async def connect(self) -> AsyncIterator[Process]:
        async with open_bus(self.bus_url, data_dir=self.data_dir) as bus:
            yield Process(name="test", data_dir=self.data_dir, registry=load_catalog().events_only.registry, bus=bus)

    def publish(self, event_type: str, **fields: object) -> None:
        self.run_ok(*APP_OPTIONS, "publish", event_type, "--data", json.dumps(fields))

    def read_events(self, topic: str) -> list[Any]:
        output = self.run_ok(*APP_OPTIONS, "tail", topic, "--json")
        return [json.loads(line) for line in output.splitlines()]

    def read_reports(self) -> list[str]:
        """Returns the outputs of shop.py, sorted."""
        return sorted("{subject}: {text}".format(**event["data"]) for event in self.read_events("reports"))

    def wait_for_reports(self, count: int) -> None:
        eventually_sync(lambda: len(self.read_reports()) >= count, f"{count} reports", every_s=0.5)

    def greet(self) -> list[int]:
        """Sends an event to the released function. Returns the numbers of all visits that it has counted."""
        count = len(self.read_events("guest.greeted"))
        self.publish("guest.arrived", name="ada")
        eventually_sync(lambda: len(self.read_events("guest.greeted")) > count, "a greeting", every_s=0.5)
        return [event["data"]["visit"] for event in self.read_events("guest.greeted")]

    def query(self, statement: str) -> list[str]:
        """Returns the rows of an SQL statement."""
        result = self.spawn("mysql", "shell", "shop", "-e", statement)
        assert result.returncode == 0, result.stderr
        return result.stdout.splitlines()[1:]

    def git(self, *arguments: str) -> str:
        command = ["git", "-c", "user.name=Ada", "-c", "user.email=ada@example.com", *arguments]
        return subprocess.check_output(command, cwd=self.working_copy, env=environment(), text=True).strip()

    def create_working_copy(self) -> None:
        self.working_copy.mkdir()
        self.git("init", "--quiet", "--initial-branch", "main")
        self.run_ok("git", "setup", str(self.working_copy), "--remote", "site")

    def push(self, page: str, branch: str = "main") -> str:
        """Pushes a commit with this text of the site's page. Returns its id."""
        (self.working_copy / "page.txt").write_text(page)
        self.git("add", "--all")
        self.git("commit", "--quiet", "--message", f"Show {page}")
        self.git("push", "--quiet", "sixfold", f"HEAD:refs/heads/{branch}")
        return self.git("rev-parse", "HEAD")

    def deploy(self, page: str) -> None:
        """Pushes a page, and waits until the pipeline has built it and deployed it to all instances."""
        self.run_ok("pipeline", "show", "site", "--commit", self.push(page), "--follow")
        assert self.read_deployed_pages() == [page.upper()] * 3

    def read_deployed_pages(self) -> list[str]:
        return [path.read_text() for path in self.data_dir.glob("deploy/instances/*/root/site/index.html")]

    def create_login(self) -> tuple[str, ...]:
        """Returns the options with which a command of KMS uses the stored issuer and role."""
        token_file = str(self.root / "token")
        claims = ("--sub", "ada@example.com", "--claim", "team=risk")
        self.run_ok("iam", "issuers", "create-token", "--issuer", "demo", *claims, "--output", token_file)
        return ("--role", "reader", "--token-file", token_file, "--context", "topic=payments")
