"""What commands learn from the manifests of live versions."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace
from tests.framework.cli.commands import ORDERS, Sixfold

from sixfold import Context, Event, Retry, Run, Tumbling, function, released, workflow
from sixfold.bus import TopicPartition, open_bus
from sixfold.bus.base import Offsets
from sixfold.catalog import load_catalog
from sixfold.declaration.functions import AnyFunction
from sixfold.declaration.topology import Topology
from sixfold.errors import UsageError
from sixfold.operations import rewind
from sixfold.process import Process
from sixfold.workflows.functions import list_functions
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.serverless import ServerlessCatalogChanged
from sixfold_functions.serverless import changes, model, stored_types
from sixfold_functions.serverless.build.objects import build_owner
from sixfold_functions.serverless.catalog import RELEASES, STORE
from sixfold_functions.serverless.sandboxed import stored_functions
from sixfold_functions.serverless.sandboxed.checks.protocol import Manifest
from sixfold_functions.shared.stores import content_store


class Placed(Event, key="id"):
    id: str
    customer: str


class Billed(Event, key="id"):
    id: str


@function(on=Placed, emits=[Billed], tables="totals", retry=Retry(), start="latest")
async def bill(event: Placed, ctx: Context) -> None: ...


@function(
    on=[Placed, Billed],
    key_by={Placed: "customer"},
    windows=Tumbling(name="hours", size_s=60, grace_s=0, add=max, initial=0),
)
async def count(event: Placed | Billed, ctx: Context) -> None: ...


@function(on=[Billed, "bill*"], every="0 * * * *", retry=Retry(mode="topic"), ordering="none")
async def audit(event: Event, ctx: Context) -> None: ...


@workflow()
async def fulfil(event: Placed, run: Run) -> None: ...


def plan(declared: AnyFunction, request: rewind.Request, topology: Topology) -> rewind.Plan | str:
    topics = declared.resolve_sources(["placed", "billed", "billed.eu"])
    offsets = {TopicPartition(topic, 0): rewind.PartitionOffsets(Offsets(0, 9), 5, 0) for topic in topics}
    try:
        return rewind.build_plan(declared, request, offsets, topology)
    except UsageError as error:
        return str(error)


def test_a_placeholder_is_rewound_like_its_function() -> None:
    real = Topology([bill, count, audit, *list_functions(fulfil)])
    data = msgspec.json.encode(Manifest(stored_functions=stored_functions.describe(real.functions.values())))
    stored = Topology(stored_functions.rebuild(msgspec.json.decode(data, type=Manifest).stored_functions))
    assert stored.functions.keys() == real.functions.keys()
    options: Any = (["earliest", "latest", "committed", 3], [None, "billed"], [None, 0], [None, "keep", "empty"])
    for name, values in itertools.product(real.functions, itertools.product(*options)):
        request = rewind.Request(*values)
        assert plan(stored.functions[name], request, stored) == plan(real.functions[name], request, real)
        assert stored.functions[name].start == real.functions[name].start


@pytest.fixture
async def process(tmp_path: Path) -> AsyncIterator[Process]:
    data_dir = tmp_path / "data"
    async with open_bus("embedded:", data_dir=data_dir) as bus:
        process = Process(name="test", data_dir=data_dir, registry=TypeRegistry([ServerlessCatalogChanged]), bus=bus)
        yield process
        await process.resources.close()


async def release(process: Process, name: str, manifest: Manifest, function_name: str) -> None:
    digest = await content_store.get_store(process.data_dir).put(build_owner(name), msgspec.json.encode(manifest))
    draft = model.Version(
        id=digest,
        application=name,
        application_id=name,
        number=model.LATEST,
        code=model.Code(digest="", size_bytes=0, entry_point="app.py", manifest_digest=digest),
        configuration=model.Configuration(),
        declarations=(model.Declaration(name=function_name, topics=("placed",)),),
        created_at_ms=0,
    )
    application = model.Application(name=name, id=name, kind="module", created_at_ms=0)
    await STORE.write(process, *changes.publish_version(application, draft).changes)
    await STORE.write(process, changes.put_alias(changes.move_alias(await STORE.read(process), name, model.LIVE, 1)))


async def test_a_manifest_cannot_take_what_belongs_to_others(process: Process) -> None:
    placed = stored_types.describe(Placed)
    billed = stored_types.describe(Billed)
    functions = stored_functions.describe([bill, audit])
    await release(process, "shop", Manifest(stored_types=(placed, billed), stored_functions=functions[:1]), "bill")
    forged_types = (
        billed,
        replace(placed, topic="stolen", version=2),
        replace(placed, type="git.pushed"),
        replace(billed, type="one", schema={**billed.schema, "namespace": "events"}, topic="iam.directory"),
        replace(billed, type="two", schema={**billed.schema, "namespace": "events"}, topic="bill.retry"),
    )
    forged_functions = (replace(functions[0], tables=()), functions[1])
    await release(process, "evil", Manifest(stored_types=forged_types, stored_functions=forged_functions), "audit")

    catalog = load_catalog(only=["serverless"])
    applications = await released.list_applications(process, catalog)
    assert released.list_type_names(applications) == ["billed", "one", "placed", "two"]
    for name, reason in [("placed", "different ones in evil, shop"), ("one", "belongs to"), ("two", "belongs to")]:
        with pytest.raises(released.StoredTypeError, match=reason):
            released.load_type(applications, name)
    with pytest.raises(released.StoredTypeError, match="does not exist"):
        await released.fetch_topic(process, released.load_type(applications, "billed"))
    assert (await released.load_functions(process, catalog, "bill"))["bill"].tables == ("totals",)
    assert list(await released.load_functions(process, catalog, "audit")) == ["audit"]


@pytest.mark.slow
async def test_an_open_release_prevents_growth_and_repair(process: Process) -> None:
    await release(process, "shop", Manifest(), "accept")
    canary = model.Release(id="1", application="shop", state=model.ReleaseState.CANARY, started_at_ms=0)
    await STORE.write(process, RELEASES.put("1", canary))
    sixfold = Sixfold(process.data_dir)
    sixfold.rewrite(ORDERS.replace("on=OrderPlaced,", 'on=OrderPlaced, tables="totals",'))

    async def read_errors() -> list[str]:
        commands = ["grow accept --partitions 4", "tables repair accept before.jsonl --allow-side-effects"]
        calls = [asyncio.to_thread(sixfold.spawn, f"--app={sixfold.app}", *command.split()) for command in commands]
        return [(await call).stderr for call in calls]

    assert ["a release of shop is open" in error for error in await read_errors()] == [True, True]
    await STORE.write(process, RELEASES.put("1", replace(canary, state=model.ReleaseState.RELEASED, finished_at_ms=1)))
    assert ["a release of shop is open" in error for error in await read_errors()] == [False, False]
