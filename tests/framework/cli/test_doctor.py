"""`sixfold doctor`: each fault is provoked for real, is found with its remedy, and nothing is changed."""

from __future__ import annotations

import json
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.framework.cli.commands import ORDER, ORDERS, Sixfold, running
from tests.support import disks
from tests.support.waiting import eventually_sync

from sixfold import bus, capability
from sixfold.catalog import Catalog
from sixfold.files import system_file
from sixfold.network import credentials
from sixfold.supervisor import formats, listener
from sixfold_functions.backup import settings as backup
from sixfold_functions.git.storage import command
from sixfold_functions.shared.programs import sandbox
from sixfold_functions.shared.root_key import root_key

JOIN = """
class OrderPaid(Event, key="order_id"):
    order_id: str

@function(on=[OrderPlaced, OrderPaid], tables="open")
async def match(event: OrderPlaced | OrderPaid, ctx: Context) -> None: ...
"""
UNDECLARED = """
@function(on=OrderPlaced)
async def ship(order: OrderPlaced, ctx: Context) -> None:
    ctx.emit(OrderAccepted(order_id=order.order_id))
"""


def run_doctor(sixfold: Sixfold, *args: str, options: tuple[str, ...] = ()) -> dict[str, Any]:
    """The results by check. The exit code says whether one is a fault."""
    completed = sixfold.run(*options, "doctor", "--json", "--port", "0", *args)
    results = {result["check"]: result for result in json.loads(completed.stdout)}
    assert completed.returncode == any(result["status"] == "fault" for result in results.values()), completed.stderr
    return results


def has_problem(result: dict[str, Any], status: str, description: str, fix: str) -> bool:
    return result["status"] == status and any(
        description in problem["description"] and fix in problem["fix"] for problem in result["problems"]
    )


@pytest.fixture(autouse=True)
def cleared_program_caches() -> Iterator[None]:
    """What is known of the machine's programs is cached for a process."""
    caches = (sandbox.unavailable_reason, command.version)
    for cache in caches:
        cache.cache_clear()
    yield
    for cache in caches:
        cache.cache_clear()


def test_a_machine_without_a_data_directory_has_no_fault_and_gets_no_directory(sixfold: Sixfold) -> None:
    output = sixfold.run_ok("doctor", "--port", "0")
    assert "skipped processes: no system of `sixfold up` runs" in output
    assert "ok      root-key" in output
    assert not sixfold.data_dir.exists()


def open_token(sixfold: Sixfold) -> None:
    credentials.bootstrap(sixfold.data_dir).chmod(0o644)


def unfinished_restore(sixfold: Sixfold) -> None:
    (sixfold.data_dir / system_file.RESTORING_FILE).touch()


def newer_version(sixfold: Sixfold) -> None:
    formats.STAMP.write(
        sixfold.data_dir / formats.FILE, formats.Stamp(release="9.0", formats={"tables": 7}, schemas=[])
    )


def damaged_log(sixfold: Sixfold) -> None:
    sixfold.create_topics(bus.TopicSpec(name="orders"))
    with (sixfold.data_dir / "bus" / "log.sqlite").open("r+b") as file:
        file.write(bytes(64))


def topic_without_compaction(sixfold: Sixfold) -> None:
    """As a Kafka creates one by itself."""
    sixfold.create_topics(bus.TopicSpec(name="system.schemas", partitions=1))


def topic_with_other_partitions(sixfold: Sixfold) -> None:
    sixfold.create_topics(bus.TopicSpec(name="system.replies", partitions=7))


def join_of_unequal_topics(sixfold: Sixfold) -> None:
    sixfold.create_topics(bus.TopicSpec(name="order.paid", partitions=4))
    sixfold.rewrite(ORDERS + JOIN)


def missing_library(sixfold: Sixfold) -> None:
    sixfold.rewrite(f"import not_installed\n{ORDERS}")


def open_root_key(sixfold: Sixfold) -> None:
    root_key.create(sixfold.data_dir).chmod(0o644)


def lost_root_key(sixfold: Sixfold) -> None:
    credentials.bootstrap(sixfold.data_dir)
    root_key.create(sixfold.data_dir).unlink()


def no_passphrase(sixfold: Sixfold) -> None:
    cost = root_key.Cost(memory_kib=64, iterations=1, lanes=1)
    root_key.create(sixfold.data_dir, passphrase="a long passphrase of many words", cost=cost)


def sealed(sixfold: Sixfold) -> None:
    no_passphrase(sixfold)
    sixfold.run_ok("kms", "seal")


def failing_backup(sixfold: Sixfold) -> None:
    backup.write(
        sixfold.data_dir, backup.SystemBackupSettings(url=(sixfold.data_dir.parent / "store").as_uri(), started_ms=0)
    )
    backup.write_status(sixfold.data_dir, backup.SystemBackupStatus(problem="the store is full"))


CASES = [
    (open_token, "data-directory", "fault", "lets other users read it", "chmod 600"),
    (unfinished_restore, "data-directory", "fault", "has not finished", "sixfold backup restore"),
    (newer_version, "formats", "fault", "Sixfold 9.0 has used tables in format 7", "use that version"),
    (damaged_log, "bus", "fault", "is damaged", "sixfold backup restore"),
    (topic_without_compaction, "topics", "fault", "cleanup is delete, expected compact", "topics apply"),
    (topic_with_other_partitions, "topics", "fault", "partitions is 7, expected 6", "cannot be removed"),
    (join_of_unequal_topics, "topics", "fault", "order.paid has 4, order.placed has 6", "the same number"),
    (missing_library, "functions", "fault", "No module named 'not_installed'", "install what it imports"),
    (open_root_key, "root-key", "fault", "has mode 0644", "chmod 600"),
    (lost_root_key, "root-key", "fault", "is missing", "restore it"),
    (no_passphrase, "root-key", "warning", "no secret that opens it", "sixfold kms unseal"),
    (sealed, "root-key", "fault", "has sealed the system", "sixfold kms unseal"),
    (failing_backup, "backup", "fault", "the backup fails: the store is full", "sixfold backup status"),
]


@pytest.mark.parametrize(
    ("provoke", "check", "status", "description", "fix"), CASES, ids=[c[0].__name__ for c in CASES]
)
def test_a_fault_is_found_without_a_running_system_and_nothing_is_changed(
    sixfold: Sixfold,
    app: list[str],
    provoke: Callable[[Sixfold], None],
    check: str,
    status: str,
    description: str,
    fix: str,
) -> None:
    sixfold.data_dir.mkdir(mode=0o700)
    provoke(sixfold)
    before = disks.contents(sixfold.data_dir)
    results = run_doctor(sixfold, *app)
    assert has_problem(results[check], status, description, fix), results[check]
    assert {name for name, result in results.items() if result["status"] == "fault"} <= {check}
    assert disks.contents(sixfold.data_dir) == before


@pytest.mark.parametrize("provoke", [open_token, unfinished_restore, newer_version, damaged_log])
def test_a_log_with_reports_is_not_opened_after_a_fault(sixfold: Sixfold, provoke: Callable[[Sixfold], None]) -> None:
    sixfold.create_topics(bus.TopicSpec(name="system.processes", partitions=1))
    provoke(sixfold)
    before = disks.contents(sixfold.data_dir)
    assert "not opened" in run_doctor(sixfold)["functions"]["note"]
    assert disks.contents(sixfold.data_dir) == before


def test_a_full_disk_is_found_and_one_that_is_nearly_full_gets_a_warning(sixfold: Sixfold) -> None:
    with disks.small(sixfold.data_dir, size="101m"):
        assert has_problem(run_doctor(sixfold)["disk"], "warning", "106 MB free", "free some space")
        (sixfold.data_dir / "ballast").write_bytes(bytes(7_000_000))
        assert has_problem(run_doctor(sixfold)["disk"], "fault", "99 MB free", "free some space")


def test_a_port_in_use_is_found(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "_HEALTH_TIMEOUT_S", 0.05)  # it asks who listens there
    with socket.create_server(("127.0.0.1", 0)) as other:
        result = run_doctor(sixfold, "--port", str(other.getsockname()[1]))["port"]
    assert has_problem(result, "fault", "in use by another process", "--port"), result


def test_missing_programs_are_found(sixfold: Sixfold, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    results = run_doctor(sixfold)
    assert has_problem(results["git"], "fault", "git is not on PATH", "apt install git")
    assert has_problem(results["sandbox"], "warning", "no bubblewrap", "apt install bubblewrap")
    assert "git" not in run_doctor(sixfold, "--only", "kms")


def test_unreachable_kafka_is_found(sixfold: Sixfold) -> None:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{reserved.getsockname()[1]}"
        results = run_doctor(sixfold, options=("--bus", f"kafka://{address}"))
    assert has_problem(results["bus"], "fault", address, "address"), results["bus"]
    assert results["topics"]["status"] == "skipped"
    assert not sixfold.data_dir.exists()


def test_a_check_of_a_capability_that_breaks_hides_no_other(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    broken = capability.Capability(name="theirs", summary="", checks={"theirs": "not_installed:problems"})
    monkeypatch.setattr("sixfold.cli.doctor.load_catalog", lambda *_, **__: Catalog([broken]))
    results = run_doctor(sixfold)
    assert "not_installed:problems cannot be imported" in results["theirs"]["problems"][0]["description"]
    assert results["port"]["status"] == "ok"


@pytest.mark.slow
def test_a_halted_function_and_dead_letters_are_found_beside_sixfold_run(sixfold: Sixfold, app: list[str]) -> None:
    sixfold.rewrite(ORDERS + UNDECLARED)
    with running(sixfold, "run", str(sixfold.app), ready="ready"):
        assert run_doctor(sixfold)["functions"]["status"] == "ok"
        sixfold.run_ok(*app, "publish", "order.placed", "--data", ORDER.replace("5", "-5"))
        eventually_sync(
            lambda: len(run_doctor(sixfold, "--only", "iam")["functions"]["problems"]) == 2, "both are found"
        )
        result = run_doctor(sixfold)["functions"]
        assert has_problem(result, "fault", "ship is halted", "start it again"), result
        assert has_problem(result, "fault", "dead letters wait in accept.dlq", "dlq redrive")
        assert "warning: dead letters wait in accept.dlq" in sixfold.run("doctor").stdout
        assert sixfold.json("dlq", "redrive", "accept", "--all")["redriven"] == [0], "as recommended, without --app"
        eventually_sync(lambda: sixfold.json("dlq", "list"), "it has failed again")
        sixfold.run_ok(*app, "dlq", "delete", "accept", "--all")
        assert "dead letters" not in str(run_doctor(sixfold)["functions"])
