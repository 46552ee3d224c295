"""Where the endpoint and the servers of a database listen."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from sixfold.files import system_file
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_events.types.zones import ZoneReported

ENDPOINT_PORTS = 3


def get_endpoint_host(database: DatabaseDefined) -> str:
    """Returns the address at which clients on the endpoint's machine reach it."""
    return {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(database.host, database.host)  # noqa: S104 (nothing listens here)


def read_client_host(database: DatabaseDefined, data_dir: Path) -> str:
    """Returns the address of the endpoint of the system in `data_dir`."""
    system = system_file.read(data_dir)
    return system.zone_address if database.zones and system and system.zone_address else get_endpoint_host(database)


def get_server_zone(database: DatabaseDefined, server: str) -> str:
    """Returns the zone that runs `server`; empty if the database is on one machine."""
    return database.zones[database.servers.index(server) % len(database.zones)] if database.zones else ""


def find_home_zone(reports: Mapping[str, ZoneReported]) -> str:
    """Returns the name of the first home zone, which has the data without zones; empty if it has not reported."""
    return next((zone for zone, report in reports.items() if report.is_first_home), "")


def list_endpoints(database: DatabaseDefined, reports: Mapping[str, ZoneReported]) -> list[str]:
    """Returns `HOST:PORT` of the endpoint in each zone; nothing if the database is on one machine."""
    return [format_address(reports[zone].names[0], database.port) for zone in database.zones if zone in reports]


def list_certificate_names(reports: Mapping[str, ZoneReported]) -> list[str]:
    """Returns the names of all zones. A client's TLS passes through any endpoint, so each server needs them all."""
    return sorted({name for report in reports.values() for name in report.names})


def get_server_ports(database: DatabaseDefined) -> dict[str, int]:
    """Returns the fixed port of each server by its name. It is empty if the ports change at each start."""
    if not database.server_port:
        return {}
    return {server: port for port, server in enumerate(database.servers, database.server_port)}


def list_ports(database: DatabaseDefined) -> list[int]:
    """Returns the fixed ports of the endpoint and the servers."""
    if database.deleted:
        return []
    return [*range(database.port, database.port + ENDPOINT_PORTS), *get_server_ports(database).values()]


def get_default_server_host(database: DatabaseDefined) -> str:
    """Returns the address of a server without `--host`. It is loopback, unless clients connect to the servers."""
    return get_endpoint_host(database) if database.server_port else "127.0.0.1"


def choose_listen_address(database: DatabaseDefined, server: str, host: str) -> tuple[str, int]:
    """Returns where MariaDB listens on `server`, which other processes reach at `host`. Port 0 means any free one."""
    port = get_server_ports(database).get(server, 0)
    if port and host == get_endpoint_host(database):
        return database.host, port  # it may stand for all addresses of the machine
    return host, port


def format_address(host: str, port: int) -> str:
    """Returns `host` and `port` as they appear in a URL."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
