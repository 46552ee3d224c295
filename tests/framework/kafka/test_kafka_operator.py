"""The operator's commands on a cluster with ACLs."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from pathlib import Path

import pytest
import structlog
from confluent_kafka import admin
from tests.framework.cli.commands import Sixfold, read_until
from tests.support import secured, waiting
from tests.support.waiting import eventually_sync

from sixfold.bus import open_bus
from sixfold.bus.base import BusRejectedError, NewRecord, TopicSpec
from sixfold.process import Process
from sixfold.worker.control import pause
from sixfold_events.records.type_registry import TypeRegistry

pytestmark = [pytest.mark.kafka, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(240)]
APP = """
from sixfold import Context, Event, PermanentError, function

class Pay(Event, topic="pay", key="key", format="json", partitions=1):
    key: str

@function(on=Pay, tables="totals")
async def count(event: Pay, ctx: Context) -> None:
    if event.key == "bad":
        raise PermanentError("bad")
    totals = ctx.table("totals")
    totals.put(event.key, await totals.get(event.key, 0) + 1)
    print("total", await totals.get(event.key), flush=True)
"""
READ = ("Read", "DescribeConfigs")
WRITE = ("Write", "DescribeConfigs")
OPERATOR = [
    ("topic", "count.sixfold-pause", "literal", (*READ, *WRITE)),
    ("topic", "pay", "literal", READ),
    ("group", "count", "literal", ("Read",)),
    ("topic", "count.totals.changelog", "literal", (*READ, *WRITE)),
    ("topic", "count.sixfold-seen.changelog", "literal", (*READ, *WRITE)),
    ("topic", "count.sixfold-partitioners", "literal", (*READ, *WRITE)),
    ("transactional-id", "sixfold:count:", "prefixed", ("Write",)),
    ("topic", "count.dlq", "literal", READ),
    ("topic", "count.dlq-handled", "literal", (*READ, *WRITE)),
    ("topic", "count.retry", "literal", (*WRITE, "Create")),
    ("group", "count.dlq-handled", "literal", ("Read",)),
    ("transactional-id", "sixfold:count.dlq-handled:", "prefixed", ("Write",)),
]
"""The permissions in docs/reference/repair.md."""


def allow(broker: secured.SecuredBroker, user: str, grants: Iterable[tuple[str, str, str, Iterable[str]]]) -> None:
    login = {"sasl.mechanism": "PLAIN", "sasl.username": secured.ADMIN, "sasl.password": secured.PASSWORD}
    client = admin.AdminClient(
        {"bootstrap.servers": broker.get_bootstrap("SASL"), "security.protocol": "SASL_PLAINTEXT", **login}
    )
    bindings = {
        admin.AclBinding(  # type: ignore[attr-defined]  # the module has no __all__
            resource.replace("-", "_"), name, pattern, f"User:{user}", "*", operation.replace("Con", "_Con"), "ALLOW"
        )
        for resource, name, pattern, operations in grants
        for operation in operations
    }
    for future in client.create_acls(list(bindings)).values():
        future.result()


async def check_function_user(url: str, data_dir: Path) -> None:
    async with open_bus(url, data_dir=data_dir) as bus:
        for name in ("count", "other"):
            with pytest.raises(BusRejectedError):
                await pause.pause(bus, name, waiting.CLOCK)
        pauses = pause.PauseReader(Process(name="p", data_dir=data_dir, registry=TypeRegistry(()), bus=bus))
        own, other = await asyncio.gather(*map(pauses.is_paused, ("count", "other")), return_exceptions=True)
    assert (own, type(other)) == (False, BusRejectedError)


async def publish_key(url: str, data_dir: Path, *, creates_topic: bool = False) -> list[str]:
    """Returns the warnings of two publishes."""
    async with open_bus(url, data_dir=data_dir) as bus:
        if creates_topic:
            await bus.create_topics([TopicSpec(name="outbound")])
        await waiting.eventually(lambda: bus.topics(["outbound"]), "the user may see the topic")
        with structlog.testing.capture_logs() as logs:
            for _ in range(2):
                await bus.publish([NewRecord("outbound", b"", b"key")])
    return [entry["action"] for entry in logs if entry["log_level"] == "warning"]


def test_the_documented_acls_suffice_for_an_operator_and_a_function_can_pause_nothing(
    java: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The function connects without a login, so its user is ANONYMOUS."""
    sixfold = Sixfold(tmp_path / "data")
    sixfold.rewrite(APP)
    app = ["--app", str(sixfold.app)]

    def log_in(user: str, password: str) -> None:
        for name, value in {"USER": user, "PASSWORD": password, "TLS": "false"}.items():
            monkeypatch.setenv(f"SIXFOLD_KAFKA_{name}", value)

    with secured.secured() as broker:
        open_url = f"kafka://{broker.get_bootstrap('OPEN')}"
        bus = ["--bus", f"kafka://{broker.get_bootstrap('SASL')}"]
        log_in(secured.ROOT, secured.ROOT_PASSWORD)
        sixfold.run_ok(*bus, *app, "topics", "apply")
        for key in ("a", "bad", "a"):
            sixfold.run_ok(*bus, *app, "publish", "pay", "--data", f'{{"key": "{key}"}}')
        grants = sixfold.json(*bus, *app, "generate", "acls")
        allow(broker, "ANONYMOUS", [(g["resource"], g["name"], g["pattern"], g["operations"]) for g in grants])
        allow(broker, secured.USER, [grant for grant in OPERATOR if "totals" not in grant[1]])
        allow(broker, secured.USER, [("topic", "outbound", "literal", WRITE)])
        asyncio.run(publish_key(bus[1], tmp_path, creates_topic=True))
        log_in(secured.USER, secured.USER_PASSWORD)
        assert asyncio.run(publish_key(bus[1], tmp_path)) == ["publish.partitioner_unknown"], "it may only write"
        monkeypatch.undo()
        asyncio.run(check_function_user(open_url, tmp_path))
        log_in(secured.USER, secured.USER_PASSWORD)
        try:
            process = sixfold.start("--bus", open_url, "run", str(sixfold.app))
            read_until(process, "total 2")
            sixfold.run_ok(*bus, "pause", "count")
            assert sixfold.json(*bus, *app, "dlq", "delete", "count", "--all")["dropped"] == [0]
            rewind = [*bus, *app, "rewind", "count", "--to", "earliest", "--tables", "empty"]
            assert "count.totals.changelog" in sixfold.run_failing(*rewind, code=1)
            allow(broker, secured.USER, OPERATOR)
            eventually_sync(lambda: sixfold.run(*rewind).returncode == 0, "the rewind succeeds")
            sixfold.run_ok(*bus, "resume", "count")
            assert "total 3" not in read_until(process, "total 1") + read_until(process, "total 2")
            eventually_sync(lambda: sixfold.run_ok(*bus, *app, "dlq", "list", "--json").strip(), "it has failed again")
            redriven = sixfold.json(*bus, *app, "dlq", "redrive", "count", "--all")["redriven"]
            assert redriven == [2], "the marker of the first letter's transaction has the offset 1"
        finally:
            sixfold.kill()
