"""Many small functions, each with its own topic. It also runs on versions before `timers=True`.

Of ten functions, three have a table, two only emit, and one has timers. The tenth of all is a workflow.
"""

import asyncio
import datetime
import inspect
import os
import time
from pathlib import Path
from typing import Any

from sixfold import App, Context, Event, Run, function, workflow

WORKFLOW_INDEX = 9
KINDS = ("table", "emit", "plain", "table", "emit", "plain", "table", "plain", "timer", "plain")
DAY = datetime.timedelta(days=1)


class Done(Event, topic="done", key="key", format="json"):
    key: str


async def note(sent: tuple[int, float]) -> None:
    """Appends the number and the delay of an event to a file that the benchmark reads."""
    number, sent_s = sent
    with Path(os.environ["BENCH_DELAYS"]).open("a") as file:  # noqa: ASYNC230 (a thread would add to the footprint)
        file.write(f"{number} {time.time() - sent_s}\n")


def build_event_class(index: int) -> Any:
    namespace = {"__annotations__": {"key": str, "number": int, "sent_s": float}, "__module__": __name__}
    metaclass: Any = type(Event)
    return metaclass(f"Input{index}", (Event,), namespace, topic=f"in-{index}", key="key", format="json")


def build_function(index: int) -> Any:
    kind = KINDS[index % len(KINDS)]
    options: dict[str, Any] = {} if kind == "plain" else {"emits": Done}
    if kind == "table":
        options["tables"] = "totals"
    if kind == "timer" and "timers" in inspect.signature(function).parameters:
        options["timers"] = True

    async def handle(event: Any, ctx: Context) -> None:
        if kind == "table":
            totals = ctx.table("totals", int)
            totals.put(event.key, await totals.get(event.key, 0) + 1)
        if kind == "timer":
            ctx.schedule(DAY, Done(key=event.key))
        elif kind != "plain":
            ctx.emit(Done(key=event.key))
        await note((event.number, event.sent_s))

    return function(on=build_event_class(index), name=f"f{index}", **options)(handle)


def build_workflow(index: int) -> Any:
    async def wait(event: Any, run: Run) -> None:
        await run.step(note, (event.number, event.sent_s))
        await asyncio.sleep(DAY.total_seconds())

    wait.__annotations__["event"] = build_event_class(index)
    return workflow(name=f"f{index}", steps=[note], start="earliest")(wait)


indexes = range(int(os.environ["BENCH_FUNCTIONS"]))
app = App(
    "footprint",
    functions=[build_workflow(index) if index == WORKFLOW_INDEX else build_function(index) for index in indexes],
)
