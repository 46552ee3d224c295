"""The steps that change the catalog give the same result if they are interrupted after any record, and repeated."""

from __future__ import annotations

import types
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace
from tests.cloud.serverless.test_release_plan import DRAFT

from sixfold import PermanentError
from sixfold.bus import TOKEN_VARIABLE, NewRecord, TopicSpec, get_token_socket, issue_token, open_bus
from sixfold.bus.acls import AccessList, Acl
from sixfold.process import Process
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.serverless import ServerlessCatalogChanged
from sixfold_functions.serverless import changes
from sixfold_functions.serverless.catalog import RELEASES, STORE
from sixfold_functions.serverless.model import LIVE, Canary, Declaration, Release, ReleaseState
from sixfold_functions.serverless.release import steps
from sixfold_functions.serverless.requests.plan import Plan
from sixfold_functions.shared.catalog import Change


class CrashError(Exception):
    """Stands for the end of the process."""


@pytest.mark.parametrize("records_max", [1, 2, 3])
async def test_a_repeated_step_has_its_effect_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, records_max: int
) -> None:
    write = STORE.write

    async def write_and_crash(process: Process, *updates: Change) -> None:
        await write(process, *updates[:records_max])
        raise CrashError

    async def repeat(step: Any, argument: object, run_id: str) -> Any:
        ctx = types.SimpleNamespace(process=process, run_id=run_id)
        with monkeypatch.context() as patch:
            patch.setattr(STORE, "write", write_and_crash)
            with pytest.raises(CrashError):
                await step(argument, ctx)
        await step(argument, ctx)  # its result is lost
        return await step(argument, ctx)

    async def shift(run_id: str, canary: Canary | None) -> tuple[Plan, int]:
        release = Release(id=run_id, application="shop", state=ReleaseState.CHECKING, started_at_ms=0)
        previous = (await STORE.read(process)).get_alias("shop", LIVE)
        plan = Plan(release=release, candidate=replace(DRAFT, id=run_id), previous=previous)
        await repeat(steps.admit, plan, run_id)
        rollout = await repeat(steps.publish, steps.Rollout(plan=plan, version=plan.candidate, canary=canary), run_id)
        if canary is not None:
            await repeat(steps.shift_canary, rollout, run_id)
        await repeat(steps.shift_all, rollout, run_id)
        return plan, rollout.version.number

    async with open_bus("embedded:", data_dir=tmp_path) as bus:
        process = Process(name="test", data_dir=tmp_path, registry=TypeRegistry([ServerlessCatalogChanged]), bus=bus)
        _, first = await shift("first", None)
        await repeat(steps.finish, steps.Ending(ReleaseState.RELEASED), "first")
        plan, second = await shift("second", Canary(number=0, weight=0.5))
        shifted = (await STORE.read(process)).get_alias("shop", LIVE)
        failed = await repeat(steps.restore_alias, (plan, "it does worse"), "second")
        await repeat(steps.finish, steps.Ending(ReleaseState.ROLLED_BACK), "second")
        catalog = await STORE.read(process)
        await process.resources.close()

    assert plan.previous is not None
    assert shifted == replace(plan.previous, number=second, revision=3, previous_numbers=(first,))
    assert catalog.get_alias("shop", LIVE) == replace(plan.previous, revision=4)
    assert [version.id for version in changes.list_versions(catalog, "shop")] == ["first", failed.id]
    assert [release.state for release in catalog[RELEASES].values()] == ["released", "rolled_back"]


async def test_a_redrive_that_lacks_an_acl_is_not_retried(tmp_path: Path) -> None:
    version = replace(DRAFT, declarations=(Declaration(name="count", topics=("orders",)),))
    async with open_bus("embedded:", data_dir=tmp_path) as owner:
        await owner.create_topics([TopicSpec(name="count.dlq", partitions=1)])
        await owner.publish([NewRecord("count.dlq", b"{}")])
        token = issue_token(tmp_path, AccessList((Acl("topic", "*", ("Describe",)),)), tmp_path / "acls.json")
        socket = get_token_socket(owner.url, tmp_path)
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(TOKEN_VARIABLE, token)
            async with open_bus(f"embedded:{socket}", data_dir=tmp_path / "other") as bus:
                process = Process(name="test", data_dir=tmp_path, registry=TypeRegistry([]), bus=bus)
                ctx: Any = types.SimpleNamespace(process=process)
                catalog = types.SimpleNamespace(get_version=lambda *_: version)
                patch.setattr(STORE, "read", mock.AsyncMock(return_value=catalog))
                patch.setattr(changes, "map_functions", lambda _: {})
                with pytest.raises(PermanentError, match=r"lacks a permission: .*count\.dlq"):
                    await steps.redrive(version, ctx)
