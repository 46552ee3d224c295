"""This commit reads the data that each release has written, and continues its work. See stored/README.md."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import shutil
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from hatchling.builders.sdist import SdistBuilder
from tests.conftest import missing
from tests.project.release.stored.system import (
    APP,
    APP_OPTIONS,
    DIRECTORY,
    ORIGINAL_ROOT,
    SNAPSHOT_FILES,
    SNAPSHOT_KEYS,
    System,
    compute_checksums,
)
from tests.support.releases import ROOT
from tests.support.waiting import eventually_sync

from sixfold_functions.mysql.backup import snapshots
from sixfold_functions.mysql.engine import engine
from sixfold_functions.shared.programs import debian
from sixfold_functions.shared.root_key import unseal_secrets
from sixfold_functions.volume.client import Snapshots

VERSIONS = ("0.1.0",)
NEW_REPORTS = {
    "an unhandled event": "tea: 900 cents after card 3333",
    "a dead letter": "cocoa: 1200 cents after card 1111",
    "an overdue timer": "tomorrow: due",
    "an open window": "north: 120 cents in a day",
    "a run that waits for a signal": "waiting: Ada has the box of waiting",
    "a run with a timer and an unreceived signal": "sleeping: Grace has the box of sleeping",
}
"""What the open work in the data must lead to. The timer `next-century` must not fire."""
IGNORED_FIELDS = {"node", "functions", "health", "summary", "detail"}
"""The state of running processes, and texts that a later version may word differently."""


class Contents(NamedTuple):
    """What the release itself has read from the data."""

    commands: dict[str, Any]
    """The JSON output of each command."""
    reports: list[str]


@pytest.fixture(params=VERSIONS)
def directory(request: pytest.FixtureRequest) -> Path:
    return DIRECTORY / str(request.param)


@pytest.fixture(params=["embedded", pytest.param("kafka", marks=pytest.mark.kafka)])
def bus_name(request: pytest.FixtureRequest) -> str:
    if request.param == "kafka":
        request.getfixturevalue("java")
    return str(request.param)


@pytest.fixture
def contents(directory: Path, bus_name: str) -> Contents:
    return Contents(**json.loads((directory / f"{bus_name}.json").read_text()))


@pytest.fixture(autouse=True)
def isolated_imports(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Commands import the applications into this process, and other tests have modules with the same names."""
    names = ("shop", "greeter")
    monkeypatch.setattr(sys, "path", list(sys.path))
    for name in names:
        monkeypatch.delitem(sys.modules, name, raising=False)
    yield
    for name in names:
        sys.modules.pop(name, None)


@pytest.fixture
def system(directory: Path, bus_name: str, tmp_path: Path) -> Iterator[System]:
    """The unpacked system, not yet started."""
    try:
        engine.find_programs()
    except debian.PackageError as error:
        missing(str(error))
    with tarfile.open(directory / f"{bus_name}.tar.xz") as archive:
        archive.extraction_filter = tarfile.fully_trusted_filter  # keeps modes and links
        archive.extractall(tmp_path)
    system = System(tmp_path)
    yield system
    unseal_secrets.drop(system.data_dir)  # a restore stores the passphrase in memory
    assert not ORIGINAL_ROOT.exists(), "the system has written to the directory that it was moved from"


@contextlib.contextmanager
def restore(system: System, bus_name: str) -> Iterator[None]:
    """Deletes the system and restores it from its backup. On Kafka, a new broker runs during the block."""
    shutil.rmtree(system.data_dir)
    shutil.rmtree(system.root / "kafka", ignore_errors=True)
    backup = (str(system.root / "backup"), *system.passphrase_option)
    assert system.json("backup", "verify", *backup)["findings"] == []

    with system.run_broker() if bus_name == "kafka" else contextlib.nullcontext():
        system.run_ok("--bus", system.bus_url, "backup", "restore", *backup)
        yield


def find_differences(output: Any, recorded: Any, path: str = "") -> Iterator[str]:
    """Describes each recorded value that differs. New fields are allowed, because a later version may print more."""
    if isinstance(output, dict) and isinstance(recorded, dict):
        for name in sorted(recorded.keys() - IGNORED_FIELDS):
            yield from find_differences(output.get(name, "no such field"), recorded[name], f"{path}/{name}")
    elif isinstance(output, list) and isinstance(recorded, list) and len(output) == len(recorded):
        for index, item in enumerate(output):
            yield from find_differences(item, recorded[index], f"{path}/{index}")
    elif output != recorded:
        yield f"{path}: expected {recorded!r}, found {output!r}"


def check_contents(system: System, contents: Contents) -> None:
    outputs = {command: system.json(*APP_OPTIONS, *command.split()) for command in contents.commands}
    assert list(find_differences(outputs, contents.commands)) == []
    assert system.read_reports() == contents.reports
    asyncio.run(check_snapshot(system))


async def check_snapshot(system: System) -> None:
    target = system.root / "snapshot"
    target.mkdir()
    async with system.connect() as process:
        store = Snapshots(process)
        [snapshot] = await store.all()
        await snapshots.unpack(store.read(snapshot), SNAPSHOT_KEYS, snapshot.label, target)
    assert {path.name: path.read_bytes() for path in target.iterdir()} == SNAPSHOT_FILES


def continue_application(system: System, contents: Contents) -> None:
    def has_report(report: str) -> bool:
        return report in system.read_reports()

    expected = sorted([*contents.reports, *NEW_REPORTS.values()])
    system.publish("price.set", product="cocoa", cents=400)
    system.publish("parcel.signed", parcel="waiting", recipient="Ada")
    with system.run_application():
        price = ("--app", APP, "tables", "get", "add-revenue", "prices", "cocoa")
        eventually_sync(lambda: system.run(*price).returncode == 0, "the new price is stored", every_s=0.5)
        system.run_ok("--app", APP, "dlq", "redrive", "add-revenue", "--all", "--out-of-order")
        for work, report in NEW_REPORTS.items():
            eventually_sync(functools.partial(has_report, report), f"{work} leads to {report!r}", every_s=0.5)
    assert system.read_reports() == expected


def continue_keys(system: System) -> None:
    decrypted = system.root / "decrypted"
    system.run_ok("kms", "decrypt", str(system.root / "ciphertext"), *system.create_login(), "--output", str(decrypted))
    assert decrypted.read_bytes() == (system.root / "plaintext").read_bytes()
    system.run_ok("audit", "verify")


def continue_storage(system: System) -> None:
    assert system.json("volume", "append", "--data", "third", "--timeout", "60")["first_lsn"] == 3
    rows = system.query("INSERT INTO products VALUES ('juice'); SELECT name FROM products ORDER BY name")
    assert rows == ["cocoa", "juice", "tea"]


def continue_delivery(system: System) -> None:
    assert system.read_deployed_pages() == ["FIRST"] * 3
    system.create_working_copy()
    system.git("pull", "--quiet", "sixfold", "main")
    system.deploy("second")


def test_the_stored_files_never_change(directory: Path) -> None:
    """A change of a format needs a conversion; see stored/README.md."""
    assert compute_checksums(directory) == (directory / "SHA256SUMS").read_text()


def test_the_sdist_has_no_stored_data() -> None:
    config = SdistBuilder(str(ROOT)).config
    assert config.include_path("tests/conftest.py")
    assert not [path for path in DIRECTORY.glob("*/*.xz") if config.include_path(str(path.relative_to(ROOT)))]


@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.timeout(600)
def test_a_stored_system_has_its_contents_and_continues_its_work(
    system: System, bus_name: str, contents: Contents
) -> None:
    with system.run_broker() if bus_name == "kafka" else contextlib.nullcontext():
        system.run_ok("--bus", system.bus_url, "doctor", "--upgrade")
        with system.run_services():
            check_contents(system, contents)
            continue_application(system, contents)
            assert system.greet() == [1, 2]
            continue_keys(system)
            continue_storage(system)
            continue_delivery(system)


@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "bus_name", ["embedded", pytest.param("kafka", marks=[pytest.mark.kafka, pytest.mark.long])], indirect=True
)
def test_a_stored_backup_is_restored_and_continues_its_work(system: System, bus_name: str, contents: Contents) -> None:
    with restore(system, bus_name), system.run_services():
        check_contents(system, contents)
        continue_application(system, contents)
        assert system.greet() == [1, 2]
        continue_keys(system)
        continue_storage(system)


@pytest.mark.slow
@pytest.mark.integrity
@pytest.mark.kafka
@pytest.mark.timeout(600)
@pytest.mark.parametrize("bus_name", ["kafka"], indirect=True)
def test_a_stored_backup_of_kafka_has_the_state_of_functions(system: System, bus_name: str, contents: Contents) -> None:
    """The part of the test above that needs no services, and so fits into CI's time."""
    with restore(system, bus_name):
        for command, recorded in contents.commands.items():
            if command.startswith(("tables", "workflows", "dlq")):
                output = system.json("--bus", system.bus_url, *APP_OPTIONS, *command.split())
                assert list(find_differences(output, recorded, command)) == []


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.integrity
@pytest.mark.kafka
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("java")
@pytest.mark.parametrize("bus_name", ["embedded"], indirect=True)
def test_a_stored_system_moves_to_kafka_and_continues_its_work(system: System, contents: Contents) -> None:
    source = system.data_dir.rename(system.root / "old")
    with system.run_broker():
        system.run_ok("--bus", system.bus_url, "backup", "restore", str(source))
        with system.run_services():
            check_contents(system, contents)
            continue_application(system, contents)
            assert system.greet() == [1, 2]
            continue_keys(system)
            continue_storage(system)
            continue_delivery(system)
