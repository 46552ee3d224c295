"""The commands of docs/operations/zones.md."""

from __future__ import annotations

import json
import secrets
import ssl
from pathlib import Path

import msgspec
from tests.support.zones import HOME, Machine, Zones

from bench.zones.clients import Login
from sixfold_functions.mysql.client import DatabaseStatus

DATABASE = "shop"
UP = ("up", "--host", "0.0.0.0", "--detach")


class Installation:
    """Runs the operator's commands, and counts them."""

    def __init__(self, zones: Zones) -> None:
        self.command_count = 0
        self._zones = zones
        self._passphrase_file = zones.outside.directory / "passphrase"

    def set_up(self) -> Login:
        """Starts the three zones and the backup, and creates the database."""
        zones = self._zones
        self._passphrase_file.touch(0o600)
        self._passphrase_file.write_text(secrets.token_hex())
        for zone in zones:
            zone.environment["SIXFOLD_KMS_PASSPHRASE_FILE"] = str(self._passphrase_file)
            if zone.name != HOME:
                self._copy_secret(HOME, zone.name)
            self._run(zone, "kms", "init", "--seal", "passphrase", "--passphrase-file", self._passphrase_file)
            self._run(zone, *UP)

        self._run(zones[HOME], "backup", "start", zones.shared_dir)
        created = json.loads(self._run(zones[HOME], "mysql", "create", DATABASE, "--json"))
        password = Path(created["password_file"]).read_text()
        tls = ssl.create_default_context(cafile=created["ca_file"])
        return Login(created["hosts"], created["user"], password, created["schema"], tls)

    def replace_home(self) -> None:
        zones = self._zones
        zones.replace(HOME)
        self._copy_secret("b", HOME)
        options = ("--keep-topics", "--passphrase-file", self._passphrase_file)
        self._run(zones[HOME], "backup", "restore", zones.shared_dir, *options)
        self._run(zones[HOME], *UP)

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
