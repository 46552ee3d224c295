"""Fixed ports of servers: where they listen, and which ports are rejected."""

from __future__ import annotations

from typing import Any

import pytest

from sixfold import errors
from sixfold_events.types.mysql import DatabaseDefined
from sixfold_functions.mysql import addresses
from sixfold_functions.mysql.cli import creation
from sixfold_functions.mysql.engine import engine

ANY = "0.0.0.0"


def define(**fields: Any) -> DatabaseDefined:
    return DatabaseDefined(name="shop", volume="", kms_key="", data_key=b"", origin="", servers=["a", "b"], **fields)


@pytest.mark.parametrize(
    ("host", "server_port", "own_host", "expected"),
    [
        (ANY, 0, "", ("127.0.0.1", 0)),
        ("10.0.0.1", 0, "", ("127.0.0.1", 0)),
        ("127.0.0.1", 4000, "", ("127.0.0.1", 4001)),
        (ANY, 4000, "", (ANY, 4001)),
        ("10.0.0.1", 4000, "", ("10.0.0.1", 4001)),
        (ANY, 4000, "10.0.0.2", ("10.0.0.2", 4001)),
    ],
)
def test_a_server_listens_beyond_loopback_only_on_request(
    host: str, server_port: int, own_host: str, expected: tuple[str, int]
) -> None:
    database = define(host=host, server_port=server_port)
    own_host = own_host or addresses.get_default_server_host(database)
    assert addresses.choose_listen_address(database, "b", own_host) == expected


@pytest.mark.parametrize(("server_port", "problem"), [(3308, "an endpoint"), (4001, "another database")])
def test_a_reserved_port_is_rejected(server_port: int, problem: str) -> None:
    other = define(port=5000, server_port=4000)
    with pytest.raises(errors.UsageError, match=f"port {server_port} is free for server a, but .*{problem}"):
        creation.check_server_ports(define(server_port=server_port), None, [other])
    with pytest.raises(errors.UsageError, match="another database has them"):
        creation.find_free_port("127.0.0.1", [other], 3998)


def test_a_port_in_use_is_accepted_only_for_the_server_that_has_it() -> None:
    with engine.listen("127.0.0.1") as listener:
        port = listener.getsockname()[1]
        database = define(server_port=port)
        creation.check_server_ports(database, database, [])
        with pytest.raises(errors.UsageError, match="server a, but cannot listen"):
            creation.check_server_ports(database, define(server_port=port - 1), [])
