"""The commands of docs/operations/zones.md."""

from __future__ import annotations

import json
import os
import secrets
import ssl
import subprocess
import sys
from pathlib import Path

import msgspec
from tests.support.zones import HOME, Machine, Zones

from bench.zones.clients import Login
from sixfold_functions.backup import archive
from sixfold_functions.backup.service import DAY_MS
from sixfold_functions.mysql.client import DatabaseStatus

DATABASE = "shop"
POINTS_PER_DAY = DAY_MS // archive.IDLE_MS
UP = ("up", "--host", "0.0.0.0", "--detach")


class Installation:
    """Runs the operator's commands, and counts them."""

    def __init__(self, zones: Zones) -> None:
        self.command_count = 0
        self._zones = zones
        self._passphrase_file = zones.outside.directory / "passphrase"

    def start_zones(self) -> None:
        zones = self._zones
        self._passphrase_file.touch(0o600)
        self._passphrase_file.write_text(secrets.token_hex())
        for zone in zones:
            zone.environment["SIXFOLD_KMS_PASSPHRASE_FILE"] = str(self._passphrase_file)
            zone.environment["SIXFOLD_GATEWAY_NAMES"] += f",{zones.outside.address}"  # that of the load balancer
            if zone.name != HOME:
                self._copy_secret(HOME, zone.name)
            self._start(zone)

    def start_backup(self) -> None:
        self._run(self._zones[HOME], "backup", "start", self._zones.store_url)

    def add_history(self, days: float) -> None:
        """Gives the backup the restore points of so many idle days. A takeover reads those of the last day."""
        home = self._zones[HOME]
        last_days = min(days, 1)
        for part_days, options in ((days - last_days, ["--end-generation"]), (last_days, [])):
            home.sixfold("stop", "backup")
            program = (f"PYTHONPATH={os.pathsep.join(sys.path)}", sys.executable, "-m", "bench.zones.history")
            command = home.command(*program, home.data_dir, str(int(part_days * POINTS_PER_DAY)), *options)
            subprocess.run(command, env=home.environment, check=True)
            home.sixfold("backup", "start", self._zones.store_url)

    def create_database(self) -> Login:
        created = json.loads(self._run(self._zones[HOME], "mysql", "create", DATABASE, "--json"))
        password = Path(created["password_file"]).read_text()
        tls = ssl.create_default_context(cafile=created["ca_file"])
        return Login(created["hosts"], created["user"], password, created["schema"], tls)

    def replace(self, name: str, neighbour: str) -> None:
        self._zones.replace(name)
        self._copy_secret(neighbour, name)
        self._start(self._zones[name])

    def _start(self, zone: Machine) -> None:
        self._run(zone, "kms", "init", "--seal", "passphrase", "--passphrase-file", self._passphrase_file)
        self._run(zone, *UP)

    def _copy_secret(self, source: str, target: str) -> None:
        self.command_count += 1
        self._zones.copy_secret(source, target)

    def _run(self, zone: Machine, *args: str | Path) -> str:
        self.command_count += 1
        return zone.sixfold(*args).stdout


def fetch_status(zone: Machine) -> DatabaseStatus:
    """Runs `sixfold mysql status` in `zone`. The command may report problems."""
    result = zone.sixfold("mysql", "status", DATABASE, "--json", check=False)
    assert result.stdout, result.stderr
    return msgspec.json.decode(result.stdout, type=DatabaseStatus)
