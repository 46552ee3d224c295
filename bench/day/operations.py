"""What happens to the system during the day: releases, key rotations, backups, repairs and kills."""

from __future__ import annotations

import asyncio
import contextlib
import fnmatch
import itertools
import json
import random
import secrets
import time
from collections.abc import Awaitable, Callable
from typing import Any

import boto3
from examples.demo.system import kill_processes
from tests.support import brokers

from bench.day import journal
from bench.day.system import BROKERS, COMMAND_TIMEOUT_S, SPARED, System, report_progress, start_brokers
from sixfold.files import system_file

RELEASE_INTERVAL_S = 600.0
ROTATION_INTERVAL_S = 900.0
BACKUP_INTERVAL_S = 1200.0
REPAIR_INTERVAL_S = 1800.0
BUG_S = 60.0
KILL_INTERVAL_S = 240.0
APPEND_INTERVAL_S = 120.0
VICTIMS = (
    "primary",
    "broker",
    "web",
    "worker.2",
    "functions",
    "serverless.host",
    "*shop.relay*",
    "*shop.accept*",
    "*shop.ship*",
    "*shop.record*",
    "mysql.*storage*",
    "mysql.*server*",
    "*",
)
"""The primary's MariaDB, a broker, or a pattern of process names. They take turns."""
_AUTHOR = ("-c", "user.name=Operator", "-c", "user.email=operator@example.com")


class Operator:
    """Runs each operation at its interval, and writes it to the journal."""

    def __init__(self, system: System, rng: random.Random) -> None:
        self._system = system
        self._rng = rng
        self._victims = itertools.cycle(rng.sample(VICTIMS, len(VICTIMS)))
        self._plaintexts: dict[bytes, bytes] = {}

    async def run(self, duration_s: float) -> None:
        await asyncio.gather(
            self._repeat(self.release, RELEASE_INTERVAL_S, duration_s),
            self._repeat(self.rotate_keys, ROTATION_INTERVAL_S, duration_s),
            self._repeat(self.back_up, BACKUP_INTERVAL_S, duration_s),
            self._repeat(self.repair, REPAIR_INTERVAL_S, duration_s),
            self._repeat(self.append, APPEND_INTERVAL_S, duration_s),
            self._repeat(self.kill, KILL_INTERVAL_S, duration_s),
        )

    async def _repeat(self, operation: Callable[[], Awaitable[str]], interval_s: float, duration_s: float) -> None:
        interval_s = min(interval_s, duration_s)  # a short run has each operation too
        first_s = time.monotonic() + interval_s / 4
        for number in range(round(duration_s / interval_s)):
            await asyncio.sleep(first_s + number * interval_s - time.monotonic())
            started_s = time.time()
            has_failed = False
            try:
                result = await operation()
            except Exception as error:  # the report counts it, and the day continues
                has_failed = True
                result = f"{type(error).__name__}: {error}"
            entry = journal.Operation(started_s, time.time(), operation.__name__, result, has_failed)
            journal.append(self._system.directory, entry)
            report_progress(f"{entry.name}, after {entry.ended_s - started_s:.0f} s: {result}")

    async def release(self) -> str:
        """Pushes a commit, and waits for its build, its deployment and its canary."""
        shell = self._system.shell
        revision = secrets.token_hex(4)
        (shell.repository / "VERSION").write_text(revision)
        await shell.git("add", "--all")
        await shell.git(*_AUTHOR, "commit", "--quiet", "--message", f"Revision {revision}")
        await shell.git("push", "--quiet", "sixfold", "main")
        commit = (await shell.git("rev-parse", "HEAD")).strip()
        await self._system.call("pipeline", "show", "shop", "--commit", commit, "--follow")
        return commit

    async def rotate_keys(self) -> str:
        """Rotates the root key and the database's KMS key. Earlier ciphertexts must still decrypt."""
        await self._system.call("kms", "rotate-root", "--passphrase-file", str(self._system.passphrase_file))
        await asyncio.to_thread(self._rotate_kms_key)
        return f"decrypted {len(self._plaintexts)} data keys"

    def _rotate_kms_key(self) -> None:
        with contextlib.closing(self._connect_to_kms()) as kms:
            key_id = kms.describe_key(KeyId="alias/mysql")["KeyMetadata"]["KeyId"]
            data_key = kms.generate_data_key(KeyId=key_id, KeySpec="AES_256")
            self._plaintexts[data_key["CiphertextBlob"]] = data_key["Plaintext"]
            kms.rotate_key_on_demand(KeyId=key_id)
            for ciphertext, plaintext in self._plaintexts.items():
                assert kms.decrypt(CiphertextBlob=ciphertext)["Plaintext"] == plaintext

    def _connect_to_kms(self) -> Any:
        data_dir = self._system.shell.data_dir
        recorded = system_file.read(data_dir)
        assert recorded is not None
        token = (data_dir / "credentials/bootstrap.token").read_text().strip()
        return boto3.Session("bootstrap", token, region_name="local").client("kms", endpoint_url=recorded.gateway_url)

    async def back_up(self) -> str:
        """Restores the database's backup into a snapshot, and verifies the continuous backup of the system."""
        await self._system.call("mysql", "snapshot", "shop")
        await self._system.call("backup", "verify")
        return "verified"

    async def repair(self) -> str:
        """Exports the invoices, lets a bug write wrong ones for a minute, and repairs them."""
        export = await self._system.export_tables("shop.invoice")
        self._system.bug_flag.touch()
        await asyncio.sleep(BUG_S)
        self._system.bug_flag.unlink()
        # The handler looks for the file of the flag, so a repair cannot know that it is the bug.
        arguments = ("shop.invoice", str(export), "--allow-side-effects", "--apply", "--force")
        report = await self._system.call_with_app("tables", "repair", *arguments)
        assert report["corrected_rows"], "the bug has written no row"
        return f"corrected {report['corrected_rows']} rows after {report['events']} events"

    async def append(self) -> str:
        """Writes to the default volume, which the shop does not use."""
        printed = await self._system.call("volume", "append", "--count=100", f"--timeout={COMMAND_TIMEOUT_S}", "--json")
        return f"up to LSN {json.loads(printed)['last_lsn']}"

    async def kill(self) -> str:
        """Sends SIGKILL to the next victim, and returns its name."""
        victim = next(self._victims)
        if victim == "broker":
            return await self._kill_broker()
        if victim == "primary":
            status = json.loads(await self._system.call("mysql", "status", "shop", "--json"))
            [primary] = [server for server in status["servers"] if server["role"] == "primary"]
            kill_processes([primary["pid"]])
            return victim

        processes = self._system.list_processes()
        names = sorted(processes.keys() - {*SPARED, "carrier"})  # the carrier has its books in memory
        name = self._rng.choice(fnmatch.filter(names, victim))
        kill_processes([processes[name]])
        return name

    async def _kill_broker(self) -> str:
        """Starts commands immediately after the kill. The broker returns when they have ended."""
        node = self._rng.choice(BROKERS)
        await asyncio.to_thread(brokers.kill_local, self._system.directory / "kafka", node)
        try:
            await asyncio.gather(
                self._system.call("kms", "data-key", "--key", "alias/mysql"),
                self._system.call("volume", "append", "--count=100"),
                self._system.export_tables("shop.revenue"),  # a repair may be changing the invoices
            )
        finally:
            await start_brokers(self._system.directory)
        return f"broker {node}"
