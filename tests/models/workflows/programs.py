"""Random workflow programs, and their interpreter. It runs unchanged in a workflow and on a plain event loop."""

from __future__ import annotations

import asyncio
import random
import zlib
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, NamedTuple, NoReturn, Protocol

from sixfold import PermanentError, StepError

SIGNALS = ("red", "green", "blue")
SAFE_STEP_KINDS = ("succeeds",) * 13 + ("plain",) * 3 + ("flaky",) * 4
STEP_KINDS = (*SAFE_STEP_KINDS, "declined", "broken", "exhausted", "hangs")
TICKS_MAX = 9
DEPTH_MAX = 3


class DeclinedError(PermanentError):
    """The error in the workflow's `raises=`."""


CAUGHT: dict[str, tuple[type[BaseException], ...]] = {
    "nothing": (),
    "timeouts": (TimeoutError,),
    "declined": (DeclinedError,),
    "steps": (StepError, DeclinedError),
    "errors": (Exception,),
    "everything": (Exception, asyncio.CancelledError),
}


class Node(NamedTuple):
    """A statement. `kind` names its method in `Branch`, which defines the meaning of the other fields."""

    kind: str
    option: str = ""
    ticks: int = 0
    children: tuple[Node, ...] = ()

    def __repr__(self) -> str:
        return f"{self.kind}({', '.join(str(part) for part in (self.option, self.ticks, *self.children) if part)})"


class Place(NamedTuple):
    """Where a statement is drawn."""

    depth: int = 0
    is_child: bool = False
    is_safe: bool = False
    """Whether no error may leave it, because it is part of a compensation."""
    has_operator: bool = False
    """Whether a compensation may use up its attempts."""

    def descend(self) -> Place:
        return self._replace(depth=self.depth + 1)


def draw_body(rng: random.Random, has_operator: bool) -> Node:
    """Most parts of a body catch their errors, so that the first one seldom ends the run."""
    parts = [draw_block(rng, Place(has_operator=has_operator)) for _ in range(rng.randint(1, 2))]
    guarded = [Node("attempt", "errors", 0, (part, Node("block"), Node("block"))) for part in parts]
    return Node("block", children=tuple(guarded if rng.random() < 0.7 else parts))


def draw_block(rng: random.Random, place: Place) -> Node:
    return Node("block", children=tuple(_draw_statement(rng, place) for _ in range(rng.randint(1, 2))))


def _draw_statement(rng: random.Random, place: Place) -> Node:
    if rng.random() < 0.2 + 0.8 * place.depth / DEPTH_MAX:
        return _draw_leaf(rng, place)

    def draw_blocks(count: int) -> tuple[Node, ...]:
        return tuple(draw_block(rng, place.descend()) for _ in range(count))

    ticks = rng.randint(1, TICKS_MAX)
    width = rng.randint(2, 3)
    match rng.choice(["gather", "wait", "group", "timeout", "timeout", "attempt", "saga", "saga", "other"]):
        case "gather":
            return Node("gather", rng.choice(["", "return_exceptions"]), 0, draw_blocks(width))
        case "wait":
            condition = rng.choice([asyncio.FIRST_COMPLETED, asyncio.FIRST_EXCEPTION, asyncio.ALL_COMPLETED])
            return Node("wait", condition, rng.choice([0, ticks]), draw_blocks(width))
        case "group":
            return Node("group", children=draw_blocks(width))
        case "timeout":
            timeout = Node(rng.choice(["timeout", "timeout", "wait_for"]), "", ticks, draw_blocks(1))
            return Node("attempt", "timeouts", 0, (timeout, *draw_blocks(1), Node("block")))
        case "attempt":
            return Node("attempt", rng.choice([*CAUGHT]), 0, draw_blocks(3))
        case "saga":
            return Node("attempt", "nothing", 0, (*draw_blocks(1), Node("block"), _draw_compensation(rng, place)))
    kind = rng.choice(["repeat", "choose", "shield"])
    return Node(kind, children=draw_blocks(2 if kind == "choose" else 1))


def _draw_compensation(rng: random.Random, place: Place) -> Node:
    block = draw_block(rng, place.descend()._replace(is_safe=True))
    has_outage = place.has_operator and rng.random() < 0.2
    return Node("compensate", children=(Node("step", "outage", 1), block) if has_outage else (block,))


def _draw_leaf(rng: random.Random, place: Place) -> Node:
    weights = [40, 10, 16, 8, 4, 0 if place.is_safe else 1]
    kind = rng.choices(["step", "sleep", "receive", "emit", "child", "fail"], weights)[0]
    ticks = 0 if rng.random() < 0.2 else rng.randint(1, TICKS_MAX)
    if kind == "receive" and not place.is_child:
        return Node(kind, " ".join(rng.sample(SIGNALS, rng.choice([1, 1, 2]))))
    if kind == "child" and not place.is_child:
        return Node(kind, children=(draw_block(rng, place._replace(depth=DEPTH_MAX - 1, is_child=True)),))
    if kind == "emit" and ticks % 2 and not place.is_safe:
        return Node("forget", children=(Node("step", "broken" if ticks < 6 else "succeeds", ticks // 2),))
    if kind in ("sleep", "emit", "fail"):
        return Node(kind, ticks=ticks if kind == "sleep" else 0)
    option = rng.choice(SAFE_STEP_KINDS if place.is_safe else STEP_KINDS)
    return Node("step", option, {"hangs": 2, "plain": 0}.get(option, ticks))  # "hangs" times out twice, after a tick


class Call(NamedTuple):
    """The argument of a step. A path identifies one execution of a statement among all runs."""

    path: str
    kind: str
    ticks: int
    value: int


class Start(NamedTuple):
    """What a run starts with. It runs the first block, and then calls `run.again` with the others."""

    run_id: str
    blocks: tuple[Node, ...]
    value: int = 0


class Note(NamedTuple):
    """How and when a statement ended."""

    outcome: str
    time_ms: int


class Host(Protocol):
    """What a program needs from a `Run`."""

    tick_s: float

    async def step(self, call: Call) -> int: ...

    async def child(self, start: Start) -> int: ...

    async def receive(self, signals: Sequence[str]) -> int: ...

    async def compensate(self, undo: Callable[[], Awaitable[None]]) -> None: ...

    def emit(self, path: str, value: int, notes: dict[str, Note]) -> None: ...

    def forget(self, work: Coroutine[None, None, None]) -> None: ...

    def again(self, start: Start) -> NoReturn: ...


async def execute(host: Host, start: Start) -> int:
    """The body of each run. Its first and last events report its start and the notes of its statements."""
    path = f"{start.run_id}/{len(start.blocks)}"
    notes: dict[str, Note] = {}
    host.emit(f"{path}/start", start.value, {})
    try:
        value = await Branch(host, notes, start.value).execute(path, start.blocks[0])
    except (ExceptionGroup, TimeoutError) as error:  # a group can have several errors, of which a run keeps any one
        raise PermanentError(describe(error)) from error
    finally:
        host.emit(f"{path}/end", 0, dict(sorted(notes.items())))
    if start.blocks[1:]:
        host.again(Start(start.run_id, start.blocks[1:], value))
    if value % 2:
        host.emit(f"{start.run_id}/result", value, {})  # the run returns an equal event
    return value


def mix(*values: object) -> int:
    return zlib.crc32(repr(values).encode()) % 1_000_000


def get_step_outcome(call: Call) -> int | Exception:
    """What the body gets from a step after all attempts."""
    if call.kind in (*SAFE_STEP_KINDS, "outage"):
        return mix(call)
    return DeclinedError(call.path) if call.kind == "declined" else StepError(call.kind, "", "")


def describe(outcome: object) -> str:
    if isinstance(outcome, BaseExceptionGroup):
        return f"group of {sorted(map(describe, outcome.exceptions))}"
    if isinstance(outcome, StepError):  # also a ChildError
        return "StepError"
    return type(outcome).__name__ if isinstance(outcome, BaseException) else str(outcome)


def describe_task(task: asyncio.Future[Any]) -> str:
    if not task.done():
        return "pending"
    return "cancelled" if task.cancelled() else describe(task.exception() or task.result())


class Branch:
    """Runs statements in one task. Each outcome changes `value`, which is the argument of the next step."""

    def __init__(self, host: Host, notes: dict[str, Note], value: int) -> None:
        self._host = host
        self._notes = notes
        self.value = value

    async def execute(self, path: str, node: Node) -> int:
        statement: Callable[[str, Node], Awaitable[object]] = getattr(self, f"_{node.kind}")
        try:
            outcome = await statement(path, node)
        except (Exception, asyncio.CancelledError) as error:
            self._note(path, error)
            raise
        self._note(path, outcome)
        return self.value

    def _note(self, path: str, outcome: object) -> None:
        self._notes[path] = Note(describe(outcome), round(asyncio.get_running_loop().time() * 1000))
        self.value = mix(self.value, describe(outcome))

    def _fork(self, path: str, node: Node, create_task: Callable[..., asyncio.Task[int]]) -> list[asyncio.Task[int]]:
        tasks = [
            create_task(Branch(self._host, self._notes, self.value).execute(f"{path}.{index}", child))
            for index, child in enumerate(node.children)
        ]
        for task in tasks:
            task.add_done_callback(describe_task)  # otherwise asyncio logs the errors of abandoned tasks
        return tasks

    async def _step(self, path: str, node: Node) -> int:
        return await self._host.step(Call(path, node.option, node.ticks, self.value))

    async def _child(self, path: str, node: Node) -> int:
        return await self._host.child(Start(path, node.children, self.value))

    async def _receive(self, path: str, node: Node) -> int:
        return await self._host.receive(node.option.split())

    async def _emit(self, path: str, node: Node) -> None:
        self._host.emit(path, self.value, {})

    async def _sleep(self, path: str, node: Node) -> None:
        await asyncio.sleep(node.ticks * self._host.tick_s)

    async def _fail(self, path: str, node: Node) -> None:
        raise DeclinedError(path)

    async def _block(self, path: str, node: Node) -> None:
        for index, child in enumerate(node.children):
            await self.execute(f"{path}.{index}", child)

    async def _repeat(self, path: str, node: Node) -> None:
        for index in range(2 + self.value % 2):
            await self.execute(f"{path}.{index}", node.children[0])

    async def _choose(self, path: str, node: Node) -> None:
        index = self.value % 2
        await self.execute(f"{path}.{index}", node.children[index])

    async def _attempt(self, path: str, node: Node) -> None:
        body, handler, compensation = node.children
        try:
            await self.execute(f"{path}.0", body)
        except CAUGHT[node.option]:
            await self.execute(f"{path}.1", handler)
        finally:
            await self.execute(f"{path}.2", compensation)

    async def _compensate(self, path: str, node: Node) -> None:
        async def undo() -> None:
            self._host.emit(f"{path}/started", 0, {})
            await self._block(path, node)
            self._host.emit(f"{path}/finished", 0, {})

        await self._host.compensate(undo)

    async def _timeout(self, path: str, node: Node) -> None:
        async with asyncio.timeout(node.ticks * self._host.tick_s):
            await self.execute(f"{path}.0", node.children[0])

    async def _wait_for(self, path: str, node: Node) -> int:
        (task,) = self._fork(path, node, asyncio.create_task)
        return await asyncio.wait_for(task, node.ticks * self._host.tick_s)

    async def _shield(self, path: str, node: Node) -> int:
        (task,) = self._fork(path, node, asyncio.create_task)
        return await asyncio.shield(task)  # noqa: TID251

    async def _forget(self, path: str, node: Node) -> None:
        async def work() -> None:
            try:
                await Branch(self._host, self._notes, value).execute(f"{path}.0", node.children[0])
            except StepError as error:
                raise PermanentError("nobody retrieves this") from error

        value = self.value
        self._host.forget(work())

    async def _gather(self, path: str, node: Node) -> list[str]:
        tasks = self._fork(path, node, asyncio.create_task)
        return [describe(outcome) for outcome in await asyncio.gather(*tasks, return_exceptions=bool(node.option))]

    async def _wait(self, path: str, node: Node) -> list[str]:
        tasks = self._fork(path, node, asyncio.create_task)
        try:
            await asyncio.wait(tasks, timeout=node.ticks * self._host.tick_s or None, return_when=node.option)
            return [describe_task(task) for task in tasks]
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _group(self, path: str, node: Node) -> list[int]:
        async with asyncio.TaskGroup() as group:
            tasks = self._fork(path, node, group.create_task)
        return [task.result() for task in tasks]
