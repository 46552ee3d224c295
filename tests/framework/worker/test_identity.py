"""An edit never silently changes whose offsets and state a function has, and one that changes nothing stops nothing."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import re
import shlex
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from tests.framework.cli import commands
from tests.support import buses, naming
from tests.support.waiting import eventually

from sixfold import function, user_code
from sixfold.bus.base import Bus, NewRecord, TopicPartition, TopicSpec
from sixfold.declaration import code_digest
from sixfold.errors import DeclarationError
from sixfold.process import Process
from sixfold.testing import Harness, harness
from sixfold.worker import lifecycle
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_events.types.system import ScheduleFired

pytestmark = pytest.mark.integrity
embedded_only = pytest.mark.parametrize("bus_location", ["embedded"], indirect=True)

HEADER = "from sixfold import *\nfrom tests.framework.worker.test_identity import CALLS\n"
CALLS: list[object] = []
MAIL = """
@function(on="orders-TOKEN")
async def mail_TOKEN(order: dict):
    CALLS.append("mail")
"""
SEND = MAIL.replace("mail_", "send_")
SHIP = MAIL.replace('"mail"', '"ship"')
TOTAL = """
@function(on="orders-TOKEN", key_by=lambda order: order["email"], ordering="partition", tables="sums")
async def total_TOKEN(order: dict, ctx):
    table = ctx.table("sums")
    table.put(ctx.key, (await table.get(ctx.key) or 0) + 1)
    CALLS.append(await table.get(ctx.key))
"""
WINDOWS = """
sums = Tumbling(name="sums", size_s=10**9, grace_s=0, initial=0, add=max)
@function(on="orders-TOKEN", windows=sums, ordering=TimeOrder(delay_s=0.01))
async def total_TOKEN(order: dict, ctx):
    await ctx.window(sums).add(ctx.key, ctx.record.timestamp_ms, 1)
    CALLS.append(1)
"""
WORKFLOW = """
class Order(Event, topic="orders-TOKEN", format="json", key="email"):
    email: str

async def note():
    CALLS.append("mail")

@workflow(on=Order, steps=[note], start="earliest")
async def mail_TOKEN(order: Order, run):
    await run.step(note)
"""


def in_app(source: str, name: str) -> str:
    return source + f"app = App({name!r}, [{', '.join(re.findall(r'def ([a-z]+_TOKEN)', source))}])\n"


def with_option(source: str, option: str) -> str:
    return source.replace("(on=", f"({option}, on=")


class Shop:
    """Writes modules, and runs them as `sixfold run` does."""

    def __init__(self, bus: Bus, location: buses.BusLocation, token: str, directory: Path) -> None:
        self.bus = bus
        self.location = location
        self.token = token
        self.directory = directory
        self.topic = f"orders-{token}"

    def write(self, source: str, file: str = "shop.py") -> str:
        """Also forgets all modules, as a new process does."""
        for name, module in list(sys.modules.items()):
            if str(getattr(module, "__dict__", {}).get("__file__")).startswith(str(self.directory)):
                del sys.modules[name]
        sys.path[:] = [entry for entry in sys.path if not entry.startswith(str(self.directory))]
        path = self.directory / file
        path.parent.mkdir(exist_ok=True)
        path.write_text(HEADER + source.replace("TOKEN", self.token))
        return str(path)

    async def publish(self, *emails: str) -> None:
        values = [json.dumps({"email": email}).encode() for email in emails]
        await self.bus.publish(
            [NewRecord(self.topic, value, email.encode()) for email, value in zip(emails, values, strict=True)]
        )

    @contextlib.asynccontextmanager
    async def start(self, reference: str) -> AsyncIterator[lifecycle.RunningFunctions]:
        functions = user_code.load_functions(reference)
        registry = TypeRegistry([cls for function in functions for cls in function.event_classes])
        process = Process(name="test", data_dir=self.directory / Path(reference).stem, registry=registry, bus=self.bus)
        process.topology = user_code.load_topology([reference])
        ready = asyncio.Event()
        settings = dataclasses.replace(harness.LIMITS, topics_s=0.2, checkpoint_s=0.01)
        work = lifecycle.run_functions(
            process, functions, stopping=process.stopping, ready=ready.set, settings=settings, tunes_gc=False
        )
        running = await process.resources.get(lifecycle.RunningFunctions)
        task = asyncio.create_task(work)
        try:
            await eventually(lambda: task.done() or (ready.is_set() and running.check_started()), "it has started")
            yield running
        finally:
            process.stopping.set()
            await task
            await process.resources.close()

    async def run(self, source: str, file: str = "shop.py", *, calls: int = 1, only: str = "") -> list[object]:
        """Publishes an order once the functions have started, and returns what they note."""
        CALLS.clear()
        async with self.start(self.write(source, file) + only.replace("TOKEN", self.token)) as running:
            await self.publish("ada")
            await eventually(
                lambda: not running.counters or (running.check_started() and len(CALLS) >= calls), "the calls"
            )
        return list(CALLS)

    async def stop_reason(self, source: str, file: str = "shop.py") -> str:
        CALLS.clear()
        with pytest.raises(DeclarationError) as error:
            async with self.start(self.write(source, file)) as running:
                await eventually(lambda: not running.counters or any(c.halted for c in running.counters), "it stops")
        assert not CALLS
        return str(error.value).replace(self.token, "TOKEN")

    async def run_printed_command(self, reason: str) -> None:
        _, *arguments = shlex.split(re.findall(r"`(sixfold .*?)`", reason)[0].replace("TOKEN", self.token))
        cli = commands.Sixfold(self.directory / "cli" / "data")
        # Here, the log is not in the directory of the process.
        arguments[arguments.index("--data-dir") + 1] = str(self.location.data_dir)
        result = await asyncio.to_thread(cli.spawn, *arguments)
        assert result.returncode == 0, result.stderr


@pytest.fixture
async def shop(
    bus: Bus, bus_location: buses.BusLocation, names: naming.Names, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Shop]:
    monkeypatch.setattr(sys, "path", [*sys.path])
    (tmp_path / "code" / "cli").mkdir(parents=True)
    shop = Shop(bus, bus_location, names("").removeprefix("-"), tmp_path / "code")
    await bus.create_topics([TopicSpec(name=shop.topic, partitions=2)])
    yield shop
    shop.write("")


async def test_a_renamed_function_stops_and_each_cure_works(shop: Shop) -> None:
    await shop.run(MAIL)
    reason = await shop.stop_reason(SEND)
    assert "it would repeat 1 event of orders-TOKEN that mail-TOKEN has handled" in reason
    keep, repeat, skip = re.findall(r'\w+="[\w-]+"', reason)
    assert await shop.run(with_option(SEND, keep)) == ["mail"]
    assert await shop.run(with_option(SEND, repeat), calls=3) == ["mail"] * 3
    assert await shop.run(with_option(MAIL.replace("mail_", "post_"), skip)) == ["mail"]


RENAMES = {
    "in an app": (in_app(MAIL, "shop"), in_app(SHIP.replace("mail_", "send_"), "shop"), "other/moved.py"),
    "with an edit": (MAIL, SHIP.replace("mail_", "send_"), "shop.py"),
    "with its module": (MAIL, SEND, "other/send.py"),
    "with key_by": (TOTAL, TOTAL.replace("total_", "send_"), "shop.py"),
}


@embedded_only
@pytest.mark.parametrize(("old", "new", "file"), RENAMES.values(), ids=RENAMES)
async def test_other_renames_stop(shop: Shop, old: str, new: str, file: str) -> None:
    await shop.run(old)
    for _ in range(2):
        assert "If it is the same function, keep name=" in await shop.stop_reason(new, file)


@embedded_only
@pytest.mark.parametrize(
    "source",
    [WORKFLOW, with_option(MAIL, 'start="latest"'), with_option(TOTAL, 'start="earliest"')],
    ids=["workflow", "latest", "key_by"],
)
async def test_a_start_that_the_old_name_had_does_not_accept_a_rename(shop: Shop, source: str) -> None:
    await shop.run(source)
    renamed = re.sub(r"def [a-z]+_", "def send_", source)
    reason = await shop.stop_reason(renamed)
    assert re.search(r'keep name="(mail|total)-TOKEN"', reason)
    await shop.run_printed_command(reason)
    assert await shop.run(renamed)


HARMLESS = {
    "changed code": (MAIL, SHIP, "other/shop.py", 1),
    "a moved module": (MAIL, MAIL.replace(":\n", ':\n    """Sends."""  # once\n').replace("order:", "x:"), "a/b.py", 1),
    "a moved and changed app": (in_app(MAIL, "shop"), in_app(SHIP, "shop"), "other/moved.py", 1),
    "a renamed app": (in_app(MAIL, "shop"), in_app(MAIL, "store"), "shop.py", 1),
    "a new app around it": (MAIL, in_app(SHIP, "store"), "shop.py", 1),
    "an added function": (MAIL, MAIL + SEND, "shop.py", 3),
    "another module on the topic": (MAIL, SEND, "other.py", 2),
    "another module with the same name": (MAIL, SHIP.replace("mail_", "ship_"), "other/shop.py", 2),
    "another app in the same file": (in_app(MAIL, "shop"), in_app(SEND, "store"), "shop.py", 2),
}


@embedded_only
@pytest.mark.parametrize(("old", "new", "file", "calls"), HARMLESS.values(), ids=HARMLESS)
async def test_what_changes_no_identity_stops_nothing(shop: Shop, old: str, new: str, file: str, calls: int) -> None:
    await shop.run(old)
    assert len(await shop.run(new, file, calls=calls)) == calls


async def test_a_renamed_function_with_only_a_schedule_and_a_table_stops(tmp_path: Path) -> None:
    async def run(name: str) -> None:
        declared = function(every="* * * * *", tables="runs", name=name)(lambda tick: None)
        async with Harness(declared, data_dir=tmp_path) as test:
            await test.publish(ScheduleFired(function=name, at_ms=0))
            await test.until_idle()

    await run("report")
    with pytest.raises(DeclarationError, match='keep name="report"'):
        await run("summary")


@embedded_only
async def test_a_process_may_run_a_part_of_its_application(shop: Shop) -> None:
    await shop.run(MAIL + SEND, only=":mail_TOKEN")
    assert len(await shop.run(MAIL + SEND, only=":send_TOKEN", calls=2)) == 2


@embedded_only
async def test_a_moved_module_can_be_edited_later_also_if_a_partition_was_idle(shop: Shop) -> None:
    await shop.publish(*"abcdef")
    await shop.run(MAIL, "old/mail.py", calls=7)
    await shop.run(MAIL)
    assert await shop.run(SHIP) == ["ship"]


async def test_offsets_without_an_identity_are_adopted(shop: Shop) -> None:
    await shop.publish("ada", "bob")
    partitions = [TopicPartition(shop.topic, number) for number in range(2)]
    ends = {partition: (await shop.bus.offsets(partition)).end for partition in partitions}
    for group in ("mail", "former"):
        await shop.bus.reset_offsets(f"{group}-{shop.token}", ends)
    assert len(await shop.run(MAIL + SEND, calls=4)) == 4
    assert "found those of the module shop" in await shop.stop_reason(SHIP, "shipping.py")


async def test_a_second_application_with_one_name_stops_and_each_cure_works(shop: Shop) -> None:
    await shop.run(MAIL, "billing.py")
    reason = await shop.stop_reason(SHIP, "shipping.py")
    assert "expected the offsets of the module shipping under this name, found those of the module billing" in reason
    assert await shop.run(with_option(SHIP, 'name="ship-TOKEN"'), "shipping.py", calls=2) == ["ship"] * 2
    shop.write(SHIP, "shipping.py")
    await shop.run_printed_command(reason)
    assert await shop.run(SHIP, "shipping.py", calls=2) == ["ship"] * 2


CONFLICTS = {
    "a copy of the module": (MAIL, MAIL, "copy.py"),
    "two apps": (in_app(MAIL, "billing"), in_app(MAIL, "shipping"), "other/shop.py"),
    "workflows": (WORKFLOW, WORKFLOW.replace('"mail"', '"ship"'), "other/shipping.py"),
    "key_by": (TOTAL, TOTAL.replace("+ 1", "+ 2"), "other/shipping.py"),
}


@embedded_only
@pytest.mark.parametrize(("first", "second", "file"), CONFLICTS.values(), ids=CONFLICTS)
async def test_other_conflicts_of_names_stop(shop: Shop, first: str, second: str, file: str) -> None:
    await shop.run(first)
    await shop.publish("bob")
    reason = await shop.stop_reason(second, file)
    assert "give this one another name=" in reason
    await shop.run_printed_command(reason)
    assert await shop.run(second, file)


async def test_a_second_application_stops_before_the_first_event(shop: Shop) -> None:
    async with shop.start(shop.write(MAIL, "billing.py")) as running:
        await eventually(lambda: running.find(f"mail-{shop.token}").worker.get_read_offsets(), "it has partitions")
        assert "give this one another name=" in await shop.stop_reason(SHIP, "shipping.py")
        await shop.publish(*"abcdef")
        await eventually(lambda: len(CALLS) == 6, "the first gets all orders")
    assert set(CALLS) == {"mail"}


async def test_two_versions_of_one_application_share_the_partitions(shop: Shop) -> None:
    async with (
        shop.start(shop.write(MAIL)),
        shop.start(shop.write(SHIP, "next/shop.py") + f":mail_{shop.token}") as running,
    ):
        await eventually(lambda: running.find(f"mail-{shop.token}").worker.get_read_offsets(), "it has partitions")
        CALLS.clear()
        await shop.publish(*"abcdef")
        await eventually(lambda: len(CALLS) == 6, "all orders are handled")
    assert set(CALLS) == {"mail", "ship"}


@embedded_only
async def test_a_harness_and_a_running_app_stop_too(shop: Shop) -> None:
    await shop.run(in_app(MAIL, "shop"))
    for source, reason in [(in_app(SEND, "shop"), "keep name="), (in_app(SHIP, "store"), "another name=")]:
        app = user_code.resolve_reference(shop.write(source) + ":app")
        with pytest.raises(DeclarationError, match=reason):
            async with app.running(shop.location.url, data_dir=shop.location.data_dir):
                pass
        with pytest.raises(DeclarationError, match=reason):
            async with Harness(app, data_dir=shop.location.data_dir) as test:
                await test.until_idle()


@pytest.mark.parametrize("source", [TOTAL, WINDOWS], ids=["table", "windows"])
async def test_renamed_state_stops_and_each_cure_works(shop: Shop, source: str) -> None:
    await shop.run(source)
    renamed = source.replace('"sums"', '"totals"')
    for _ in range(2):
        assert "'sums' has state and is no longer declared, and 'totals' is new" in await shop.stop_reason(renamed)
    assert await shop.run(source) == [2 if source is TOTAL else 1]
    both = renamed.replace('tables="totals"', 'tables=["totals", "sums"]')
    both = both.replace(
        "windows=sums", "windows=[sums, Tumbling(name='sums', size_s=10**9, grace_s=0, initial=0, add=max)]"
    )
    assert await shop.run(both) == [1]
    assert await shop.run(renamed)


@embedded_only
async def test_a_table_may_be_added_after_another_was_removed(shop: Shop) -> None:
    fill_both = TOTAL + '    if "old" in total_TOKEN.tables: ctx.table("old").put(ctx.key, 1)\n'
    for count, tables in enumerate(['["sums", "old"]', '"sums"', '["sums", "new"]'], 1):
        assert await shop.run(fill_both.replace('tables="sums"', f"tables={tables}")) == [count]


async def test_a_changed_key_function_is_compared_with_all_copies(shop: Shop) -> None:
    await shop.publish("Ada", *["ada", "bob", "eve", "joe"] * 120)
    await shop.run(TOTAL, calls=482)
    lowered = TOTAL.replace('["email"]', '["email"].lower()')
    assert "comes from changed code, but the state is stored by another key" in await shop.stop_reason(lowered)
    assert await shop.run(TOTAL.replace('["email"]', '["email"].strip()')) == [122]
    assert 122 in await shop.run(with_option(lowered, 'name="new-TOKEN", start="earliest"'), calls=484)


@embedded_only
async def test_a_model_that_changes_the_value_of_a_key_field_stops_the_function(shop: Shop) -> None:
    model = "import pydantic\nclass Order(pydantic.BaseModel):\n    email: str\n"
    source = model + TOTAL.replace('lambda order: order["email"]', '"email"').replace("order: dict", "order: Order")
    await shop.publish("Ada")
    await shop.run(source, calls=2)
    assert await shop.run(source.replace("BaseModel", "BaseModel, str_strip_whitespace=True"))
    await shop.publish("Ada")
    reason = await shop.stop_reason(source.replace("BaseModel", "BaseModel, str_to_lower=True"))
    assert "the state is stored by another key" in reason


@embedded_only
async def test_a_changed_key_function_stops_if_the_copies_prove_nothing(shop: Shop) -> None:
    await shop.run(TOTAL)
    for number in range(2):
        partition = TopicPartition(f"total-{shop.token}.by-key", number)
        await shop.bus.delete_records(partition, (await shop.bus.offsets(partition)).end)
    reformatted = TOTAL.replace('lambda order: order["email"]', "lambda o: (  # the key\n o['email'])")
    assert await shop.run(reformatted) == [2]
    stripped = TOTAL.replace('["email"]', '["email"].strip()')
    reason = await shop.stop_reason(stripped)
    assert "cannot show that all stored keys stay the same" in reason
    await shop.run_printed_command(reason)
    assert await shop.run(stripped) == [3]


KEY = """
import operator
SIZE = 3
def cut(text): return f"{text[:SIZE]:>{SIZE}}"
other, key = lambda order: 1, lambda order: cut(order["email"])
"""


@pytest.mark.parametrize(
    ("old", "new", "is_same"),
    [
        ("SIZE = 3", "SIZE = 4", False),
        ("text[:SIZE]", "text[SIZE:]", False),
        ('"email"', '"name"', False),
        ('lambda order: cut(order["email"])', 'operator.itemgetter("email")', False),
        ("order: 1", "order: 2", True),
        ("text", "value", True),
        ("(text): ", '(text: str) -> str:\n    """Cuts."""\n    # here\n    ', True),
        (", lambda order: cut", ", \\\n  lambda order: cut", True),
    ],
)
def test_the_digest_follows_what_the_code_computes(old: str, new: str, is_same: bool, tmp_path: Path) -> None:
    digests = []
    for number, source in enumerate([KEY, KEY.replace(old, new)]):
        path = tmp_path / f"key{number}.py"
        path.write_text(source)
        scope = {"__name__": path.stem}
        exec(compile(source, path, "exec"), scope)
        digests.append(code_digest.compute_digest(scope["key"]))
    assert digests[0] == "cd16038f", "it is stored, so it must be the same in each version of Python and of Sixfold"
    assert (digests[0] == digests[1]) is is_same
