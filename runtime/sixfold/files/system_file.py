"""`system.json` in the data directory: describes the running system, so that other processes find it.

`gateway.json` contains only the gateway's URL, for clients that need nothing else (git's credential helper).
"""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from sixfold import errors
from sixfold.machine import kubernetes, platform

DATA_DIR = Path(".sixfold")
BUS_URL = "embedded:"
NO_BUS_URL = "none:"
"""The default in a pod, whose embedded log no other pod could reach. Commands that need no bus still work."""
FILE = "system.json"
GATEWAY_FILE = "gateway.json"
RESTORING_FILE = "restoring"
"""Exists until `sixfold backup restore` has finished. No system starts on such a directory."""
ARTIFACTS_DIRECTORY = "artifacts"
"""Where the services store artifacts, LFS objects and released code."""
MOVED_FILE = "moved.txt"
"""Says where the system of this directory has moved. Nothing opens its embedded log."""


class NoGatewayError(errors.UsageError):
    """No gateway runs on a data directory."""


class DeclaredFunction(msgspec.Struct, frozen=True, kw_only=True):
    """A function's declaration as stored in `system.json`. Commands read it to avoid importing the function."""

    name: str
    summary: str
    on: tuple[str, ...]
    """Types of the events that it consumes."""
    topics: tuple[str, ...]
    emits: tuple[str, ...]
    ordering: str
    concurrency: int
    attempts_max: int
    timeout_s: float
    dead_letter_topic: str
    is_user_function: bool = False
    """Whether it belongs to the user's code, not to Sixfold."""


class System(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `system.json`, by which commands find the running system: its bus, gateway and processes."""

    pid: int
    """Process id of the supervisor."""
    bus_url: str
    gateway_url: str
    tls_certificate_file: str = ""
    tls_key_file: str = ""
    """The files of `--tls-cert` and `--tls-key`."""
    zone_address: str = ""
    """Where the other zones reach this machine; empty in a system without zones."""
    processes: dict[str, int] = {}
    """Process ids of the children by name."""
    functions: tuple[DeclaredFunction, ...] = ()


def write(data_dir: Path, system: System) -> None:
    """Writes `system.json` and `gateway.json`, each atomically."""
    _replace(data_dir / FILE, msgspec.json.encode(system))
    _replace(data_dir / GATEWAY_FILE, msgspec.json.encode({"url": system.gateway_url}))


def read(data_dir: Path) -> System | None:
    """Reads `system.json`; None if it is missing or unreadable. The system that wrote it may have ended since."""
    try:
        return msgspec.json.decode((data_dir / FILE).read_bytes(), type=System)
    except OSError, msgspec.DecodeError:
        return None


def read_if_running(data_dir: Path) -> System | None:
    """Reads `system.json`; None if it is missing or unreadable, or if the supervisor that wrote it has ended."""
    recorded = read(data_dir)
    return recorded if recorded is not None and platform.is_process_running(recorded.pid) else None


def locate(data_dir: Path | None, bus_url: str | None) -> tuple[Path, str]:
    """Returns the absolute data directory and the bus URL that a command or a client uses.

    Without an argument, the directory is SIXFOLD_DATA_DIR or else `./.sixfold`. The bus is SIXFOLD_BUS, that of the
    system in the directory, or else the embedded log.
    """
    directory = Path(data_dir or os.environ.get("SIXFOLD_DATA_DIR") or DATA_DIR).absolute()
    if bus_url is None:
        bus_url = os.environ.get("SIXFOLD_BUS") or None
    if bus_url is None:
        system = read(directory)
        default_url = NO_BUS_URL if kubernetes.is_pod(os.environ) else BUS_URL
        bus_url = system.bus_url if system else default_url
    return directory, bus_url


def require_gateway_url(data_dir: Path) -> str:
    """Returns the URL of the running system's gateway. Raises NoGatewayError."""
    system = read(data_dir)
    if system is None or not system.gateway_url:
        raise NoGatewayError(f"no gateway runs on {data_dir}; start it with `sixfold up`, or check --data-dir")
    return system.gateway_url


def read_gateway_url(data_dir: Path) -> str | None:
    """URL of the gateway at its last start; None if none was started."""
    try:
        return str(msgspec.json.decode((data_dir / GATEWAY_FILE).read_bytes())["url"])
    except OSError, msgspec.DecodeError, KeyError, TypeError:
        return None


def clear(data_dir: Path) -> None:
    """Deletes `system.json` and `gateway.json`. Call it after the system has stopped."""
    for name in (FILE, GATEWAY_FILE):
        (data_dir / name).unlink(missing_ok=True)


def _replace(path: Path, data: bytes) -> None:
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    temporary.write_bytes(data + b"\n")
    temporary.replace(path)
