"""A real Kafka Connect in standalone mode, with Debezium's source for PostgreSQL and its JDBC sink."""

from __future__ import annotations

import json
import socket
import subprocess
import urllib.error
import urllib.request
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.support import brokers
from tests.support.timeouts import HANG_TIMEOUT_S

_PLUGINS = brokers.LOCAL.parent / "connect" / "plugins"
_JSON_CONVERTER = "org.apache.kafka.connect.json.JsonConverter"


class Worker:
    """Keeps its connectors and their offsets in `directory`, so it continues after a restart."""

    def __init__(self, directory: Path, bootstrap: str) -> None:
        self._directory = directory
        self._process: subprocess.Popen[bytes] | None = None
        self._url = ""
        self._settings = {
            "bootstrap.servers": bootstrap,
            "key.converter": _JSON_CONVERTER,
            "value.converter": _JSON_CONVERTER,
            "offset.storage.file.filename": "connect.offsets",
            "offset.flush.interval.ms": "5000",
            "plugin.path": subprocess.check_output([_PLUGINS], text=True).strip(),
            "plugin.discovery": "service_load",
            # After a crash, the sink takes its partitions back without waiting for a session timeout.
            "consumer.group.instance.id": "connect",
            # The sink may start before its topic exists.
            "consumer.metadata.max.age.ms": "1000",
        }

    def add_connector(self, name: str, settings: Mapping[str, str]) -> None:
        """The connector runs from the next start."""
        (self._directory / f"{name}.connector.json").write_text(json.dumps({"name": name, **settings}))

    def start(self) -> None:
        """Returns immediately."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self._url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        settings = self._settings | {"listeners": self._url}
        properties = self._directory / "connect.properties"
        properties.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        connectors = self._directory.glob("*.connector.json")
        with (self._directory / "connect.log").open("ab") as log:
            self._process = subprocess.Popen(
                [brokers.LOCAL, "tool", "org.apache.kafka.connect.cli.ConnectStandalone", properties, *connectors],
                cwd=self._directory,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def check(self) -> None:
        """Fails if the process has ended, or a task has failed."""
        assert self._process is not None
        assert self._process.poll() is None, "Connect has ended"
        for name, connector in self._get("/connectors?expand=status").items():
            for task in connector["status"]["tasks"]:
                assert task["state"] != "FAILED", f"{name} has failed: {task['trace']}"

    def has_finished_snapshot(self, connector: str) -> bool:
        """Whether the stored offset of a Debezium source says so. Before that, a restart takes a new snapshot."""
        offsets = [entry["offset"] for entry in self._get(f"/connectors/{connector}/offsets").get("offsets", [])]
        return any("snapshot" not in offset or offset.get("snapshot_completed") for offset in offsets)

    def _get(self, path: str) -> dict[str, Any]:
        """Returns an empty result while Connect starts."""
        try:
            with urllib.request.urlopen(self._url + path, timeout=HANG_TIMEOUT_S) as response:
                return dict(json.load(response))
        except urllib.error.HTTPError as error:
            error.close()
            return {}
        except OSError:
            return {}
