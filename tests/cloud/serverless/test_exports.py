"""The exports that a release keeps."""

from __future__ import annotations

import json
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.cloud.serverless.test_release_plan import DRAFT

from sixfold import Context, Event, function
from sixfold.operations import importing
from sixfold.operations.tables import exporting, kept_exports
from sixfold.process import Process
from sixfold.testing import Harness
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_functions.serverless.build import objects
from sixfold_functions.serverless.model import Declaration, Release, ReleaseState
from sixfold_functions.serverless.requests import exports, summary
from sixfold_functions.serverless.sandboxed import stored_functions
from sixfold_functions.serverless.sandboxed.checks.protocol import Manifest

LIVE = replace(DRAFT, declarations=(Declaration(name="remember", topics=()),))


class Login(Event, key="user"):
    user: str


@function(name="remember", on=Login, tables={"users": int})
async def remember(login: Login, ctx: Context) -> None:
    ctx.table("users", int).put(login.user, 1)


@pytest.fixture
async def process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Process]:
    async def read_manifest(*_: object) -> Manifest:
        return Manifest(stored_functions=stored_functions.describe([remember]))

    monkeypatch.setattr(objects, "read_manifest", read_manifest)
    async with Harness(remember, data_dir=tmp_path) as harness:
        await harness.publish(Login(user="ada"))
        await harness.until_idle()
        await harness.stop()
        yield Process(name="test", data_dir=tmp_path, registry=TypeRegistry([]), bus=harness.bus)


@pytest.mark.slow
async def test_an_export_is_never_replaced_and_is_named_when_its_row_is_erased(process: Process) -> None:
    [export] = await exports.export_tables(process, LIVE, 2, 0)
    assert not export.problem
    [path] = kept_exports.list_paths(process.data_dir, "remember")
    content = path.read_bytes()

    await importing.import_file(process.require_bus(), remember, path, process.clock, on_plan=print, dry_run=True)

    file = process.data_dir / "erase.jsonl"
    plans: list[importing.Plan] = []
    for key in ("bob", "ada", "ada"):
        file.write_text(json.dumps({"table": "users", "key": key, "delete": True}))
        await importing.import_file(
            process.require_bus(), remember, file, process.clock, on_plan=plans.append, kept_paths=[path]
        )
    assert [f"{path} still holds" in "".join(plan.warnings) for plan in plans] == [False, True, True]

    assert await exports.export_tables(process, LIVE, 2, 0) == (export,)
    assert path.read_bytes() == content


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit", "value", "problem"),
    [("TIMEOUT_S", 1e-6, "may take"), ("STALL_TIMEOUT_S", 1e-6, "may take"), ("FREE_SPACE_SHARE_MAX", 0.0, "MiB")],
)
async def test_an_export_beyond_a_limit_is_reported_and_leaves_no_file(
    process: Process, monkeypatch: pytest.MonkeyPatch, limit: str, value: float, problem: str
) -> None:
    monkeypatch.setattr(exports, limit, value)
    [export] = await exports.export_tables(process, LIVE, 2, 0)
    release = Release(id="1", application="shop", state=ReleaseState.RELEASED, started_at_ms=0, exports=(export,))
    assert problem in summary.summarize(release)
    assert not list((process.data_dir / kept_exports.DIRECTORY).glob("*/*"))


async def test_an_export_reports_progress_while_it_reads_and_while_it_writes(process: Process) -> None:
    bus = process.require_bus()
    table = {b"%d" % number: b"\x01" for number in range(2000)}
    offsets = await bus.committed("remember")
    await bus.reset_offsets("remember", offsets, state=[{("users", min(offsets).partition): table}])
    directory = process.data_dir / "exports"
    directory.mkdir()
    is_writing: list[bool] = []
    await exporting.export(
        bus, remember, directory / "all.jsonl", process.clock, lambda: is_writing.append(any(directory.iterdir()))
    )
    assert min(is_writing.count(False), is_writing.count(True)) >= 5


def test_the_oldest_exports_are_deleted_by_size_and_by_age(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = tmp_path / kept_exports.DIRECTORY / "shop"
    directory.mkdir(parents=True)
    paths = [directory / kept_exports.format_name("bill", number * 1000, number) for number in (7, 8, 9, 10)]
    for written_s, path in enumerate(paths):
        path.write_text("x" if written_s < 2 else "larger than the limit")
        os.utime(path, (written_s, written_s))
    monkeypatch.setattr(kept_exports, "TOTAL_BYTES_MAX", 1)

    kept_exports.delete_old(tmp_path, 2)
    assert kept_exports.list_paths(tmp_path, "bill") == paths[1:]
    kept_exports.delete_old(tmp_path, kept_exports.AGE_S_MAX + 2)
    assert kept_exports.list_paths(tmp_path, "bill") == paths[2:]
