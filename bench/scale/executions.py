"""Executions of ten pipelines. One keeps 100 by default, and at most 1,000."""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from collections.abc import AsyncIterator

import msgspec

from bench.git.sides import WAIT_S, Sixfold, create_working_copy
from bench.scale.timing import Fill, Operation, open_page
from sixfold.bus import open_bus, reader
from sixfold.publisher import Publisher
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.pipeline import PipelineStatusChanged
from sixfold_functions.pipeline.client import History
from sixfold_functions.pipeline.model import Execution

NAMES = [f"web-{index}" for index in range(10)]
_PIPELINE = """\
version: 1
stages:
  - {name: test, actions: [{name: test, category: Test, commands: ["true"]}]}
  - {name: build, actions: [{name: build, category: Build, commands: ["true"]}]}
"""


def _copy(execution: Execution, age: int) -> PipelineStatusChanged:
    """Returns the state of an execution that has run `age` executions before the first real one."""
    document = msgspec.json.encode(execution).decode()
    for run in execution.runs:
        document = document.replace(run.id, str(uuid.uuid4()))
    copy = msgspec.json.decode(document, type=Execution)
    copy.id = str(uuid.uuid4())
    copy.number -= age
    copy.started_at_ms -= age * 60_000
    return PipelineStatusChanged(entry=f"{copy.pipeline_id}/{copy.id}", document=msgspec.json.encode(copy).decode())


@contextlib.asynccontextmanager
async def prepare(side: Sixfold) -> AsyncIterator[Fill]:
    """Runs each pipeline once. The other executions are copies of that one."""
    system = side.system
    for name in NAMES:
        copy = await create_working_copy(side, name)
        commit = await copy.commit({"pipeline.yaml": _PIPELINE})
        await copy.push()
        await side.wait_for_builds(name, [commit])
    web = NAMES[0]
    history = History()
    async with open_bus(data_dir=system.data_dir) as bus:
        await reader.read_once(bus, TypeRegistry([PipelineStatusChanged]), "pipeline.status", history.apply)
    originals = [history.executions(name)[0] for name in NAMES]
    per_pipeline = 1

    async def start() -> None:
        started = await side.call("codepipeline", "StartPipelineExecution", name=NAMES[-1])
        names = {"pipelineName": NAMES[-1], "pipelineExecutionId": started["pipelineExecutionId"]}
        async with asyncio.timeout(WAIT_S):
            while True:
                await asyncio.sleep(0.2)
                execution = (await side.call("codepipeline", "GetPipelineExecution", **names))["pipelineExecution"]
                if execution["status"] == "Succeeded":
                    return

    async def fill(count: int) -> dict[str, Operation]:
        nonlocal per_pipeline
        ages = range(per_pipeline, count // len(NAMES))
        per_pipeline += len(ages)
        async with open_bus(data_dir=system.data_dir) as bus:
            for original in originals:
                await Publisher(bus, source="/bench").publish(*(_copy(original, age) for age in reversed(ages)))
        return {
            "start": Operation(start),
            "list_api": Operation(lambda: side.call("codepipeline", "ListPipelineExecutions", pipelineName=web)),
            "list_cli": Operation(lambda: system.run("pipeline", "list")),
            "page": open_page(system, side.http, "pipelines", name=web),
            "detail_page": open_page(system, side.http, "pipelines", name=web, execution=originals[0].id),
        }

    yield fill
