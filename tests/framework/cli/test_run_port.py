"""`sixfold run --port`: probes, metrics and the dashboard. tests/project/release/test_application_manifests.py uses Kafka."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import signal
import socket
import sqlite3
from pathlib import Path

import httpx
import pytest
from tests.framework.cli.commands import ORDER, ORDERS, Sixfold
from tests.support import pods, waiting

from sixfold import bus
from sixfold.app import App
from sixfold.declaration.functions import Retry, function
from sixfold.errors import UsageError
from sixfold.generate import keda
from sixfold.machine import clock as clocks
from sixfold.network import credentials
from sixfold.publisher import create_record
from sixfold.schema_registry import settings as registry_settings
from sixfold.telemetry import logs
from sixfold.telemetry.metrics import Counters
from sixfold_events import Event
from sixfold_events.types.system import ProcessMetricsReported

RELAY = """
import sqlalchemy as sa
from sixfold import Event
from sixfold.sql.sqlalchemy import Outbox

class Sold(Event):
    sku: str

def open_database():
    engine = sa.create_engine("sqlite:///shop.db?timeout=600")
    metadata.create_all(engine)
    yield engine

metadata = sa.MetaData()
relay = Outbox(metadata, open_database).relay(name="relay", events=Sold)
"""
GATED = """
import asyncio
import os

from sixfold import Context, Event, function


class OrderPlaced(Event, key="order_id"):
    order_id: str
    amount_cents: int


async def wait_for(name):
    while not os.path.exists(name):
        await asyncio.sleep(0.02)


async def open_pool():
    await wait_for("open")
    yield "pool"


@function(on=OrderPlaced, resources=[open_pool])
async def accept(order: OrderPlaced, ctx: Context) -> None:
    ctx.log.info("handling", action="test.handling")
    await wait_for("finish")
    ctx.log.info("handled", action="test.handled")
"""


async def publish_foreign_report(data_dir: Path) -> None:
    """Publishes what the process of another application on the same bus would."""
    now_ms = clocks.now_ms(waiting.CLOCK)
    functions = [Counters("foreign-function").report()]
    report = ProcessMetricsReported(
        process="x", pid=1, started_at_ms=now_ms, reported_at_ms=now_ms, functions=functions
    )
    async with bus.open_bus("embedded:", data_dir=data_dir) as event_bus:
        reports = bus.TopicSpec(name="system.processes", partitions=1)
        await event_bus.create_topics([reports, bus.TopicSpec(name="foreign-topic")])
        await event_bus.publish([create_record(report, source="/test", clock=waiting.CLOCK)])


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_the_port_follows_the_functions_from_start_to_stop(sixfold: Sixfold, tmp_path: Path) -> None:
    sixfold.app.write_text(GATED)
    await publish_foreign_report(sixfold.data_dir)
    command = [*sixfold.command, "run", "--port", "0", "--workers", "2", str(sixfold.app)]
    with pods.start(command, sixfold.environment | {logs.FORMAT_VARIABLE: "json"}, tmp_path / "log", tmp_path) as pod:
        assert (await pod.get_url()).startswith("http://127.0.0.1:")
        await waiting.eventually(lambda: len(pod.find_logs("starts")) == 2, "both workers start", pods.START_S)
        assert [(await pod.get(path)).text for path in ("/livez", "/readyz")] == ["ok\n", "failed\n"]
        (tmp_path / "open").touch()
        await pod.wait_for_status("/readyz", 200)

        for path in ("/metrics", "/functions", "/dashboard/api/pages/functions", "/events"):
            assert [(await pod.get(path, token)).status_code for token in ("", "x" * 43)] == [401, 401]
        secret = credentials.read_token(sixfold.data_dir / credentials.DIRECTORY / credentials.BOOTSTRAP)
        metrics = (await pod.get("/metrics", secret)).text
        assert len(pods.list_processes(metrics)) == 2
        session = (await pod.sign_in(secret)).json()["token"]
        pages = [await pod.read_page(page, session) for page in ("functions", "topics", "processes")]
        assert ["accept" in pages[0], "order.placed" in pages[1], "accept.1" in pages[2]] == [True] * 3
        assert "foreign" not in "".join([metrics, *pages])

        (tmp_path / "open").unlink()
        os.kill(pod.find_logs("starts")[0]["pid"], signal.SIGKILL)
        await pod.wait_for_status("/readyz", 503)
        (tmp_path / "open").touch()
        await pod.wait_for_status("/readyz", 200)

        await asyncio.to_thread(sixfold.run_ok, "--app", str(sixfold.app), "publish", "order.placed", "--data", ORDER)
        await waiting.eventually(lambda: pod.find_logs("test.handling"), "the handler runs", pods.START_S)
        pod.process.terminate()
        await pod.wait_for_status("/readyz", 503)
        assert (await pod.get("/livez")).status_code == 200
        (tmp_path / "finish").touch()
        assert await pod.wait_for_exit() == 0
        assert pod.find_logs("test.handled")


@pytest.mark.slow
@pytest.mark.long
async def test_a_function_that_stops_for_good_fails_only_readiness(sixfold: Sixfold, tmp_path: Path) -> None:
    """With `key_by`, its process continues."""
    undeclared = '@function(on=OrderPlaced, key_by={OrderPlaced: "note"})'
    sixfold.app.write_text(ORDERS.replace("@function(on=OrderPlaced, emits=[OrderAccepted])", undeclared))
    command = [*sixfold.command, "run", "--port", "0", str(sixfold.app)]
    with pods.start(command, sixfold.environment | {logs.FORMAT_VARIABLE: "json"}, tmp_path / "log", tmp_path) as pod:
        await pod.wait_for_status("/readyz", 200)
        order = ORDER.replace("}", ', "note": "a"}')
        await asyncio.to_thread(sixfold.run_ok, "--app", str(sixfold.app), "publish", "order.placed", "--data", order)
        await pod.wait_for_status("/readyz", 503)
        assert "accept is halted" in pod.find_logs("probe.failed")[-1]["reason"]
        assert (await pod.get("/livez")).status_code == 200


@pytest.mark.slow
@pytest.mark.long
async def test_a_relay_without_progress_fails_readiness_and_the_doctor(sixfold: Sixfold, tmp_path: Path) -> None:
    sixfold.app.write_text(RELAY)
    command = [*sixfold.command, "run", "--port", "0", str(sixfold.app)]
    with pods.start(command, sixfold.environment | {logs.FORMAT_VARIABLE: "json"}, tmp_path / "log", tmp_path) as pod:
        await pod.wait_for_status("/readyz", 200)
        with contextlib.closing(sqlite3.connect(tmp_path / "shop.db", timeout=pods.START_S)) as connection:
            connection.execute("BEGIN EXCLUSIVE")
            await pod.wait_for_status("/readyz", 503)
            doctor = await asyncio.to_thread(sixfold.spawn, "doctor", "--json")
            assert "relay is stalled: its outbox has made no progress" in doctor.stdout
        await pod.wait_for_status("/readyz", 200)


@pytest.mark.slow
@pytest.mark.long
def test_detach_replaces_its_server_but_not_for_a_port_in_use(sixfold: Sixfold) -> None:
    try:
        sixfold.spawn("run", "--detach", "--port", "0", str(sixfold.app)).check_returncode()
        url = sixfold.json("dashboard", "--operator")["url"].partition("/dashboard")[0]
        sixfold.spawn("run", "--detach", "--port", url.rpartition(":")[2], str(sixfold.app)).check_returncode()
        with socket.create_server(("127.0.0.1", 0)) as other:
            result = sixfold.spawn("run", "--detach", "--port", str(other.getsockname()[1]), str(sixfold.app))
        assert (result.returncode, "is in use" in result.stderr) == (1, True)
        assert httpx.get(f"{url}/livez", trust_env=False).status_code == 200
    finally:
        sixfold.spawn("down")


def test_a_bad_port_or_token_is_an_error_before_anything_starts(
    sixfold: Sixfold, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        port = str(other.getsockname()[1])
        assert "is in use" in sixfold.run_failing("run", "--port", port, str(sixfold.app), code=1)
    monkeypatch.setenv(credentials.DASHBOARD_TOKEN_VARIABLE, str(tmp_path / "token"))
    assert "cannot read" in sixfold.run_failing("run", "--port", "0", str(sixfold.app), code=1)
    (tmp_path / "token").write_text("guessable")
    error = sixfold.run_failing("run", "--port", "0", str(sixfold.app), code=1)
    assert ("found 9 characters" in error, "guessable" in error) == (True, False)
    assert not sixfold.data_dir.exists()


def test_a_replaced_token_file_takes_effect_and_an_empty_one_admits_no_caller(tmp_path: Path) -> None:
    path = tmp_path / "token"
    old = secrets.token_hex(32)
    new = secrets.token_hex(32)
    verifier = credentials.TokenFileVerifier(path)
    for content, accepted in ((old, [old]), (new, [new]), ("", [])):
        path.write_text(content)
        assert [token for token in (old, new, "") if verifier.find_principal(token)] == accepted


def test_a_pod_uses_the_embedded_log_only_on_request(sixfold: Sixfold, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.0.0.1")
    assert "set SIXFOLD_BUS" in sixfold.run_failing("topics", "list", code=2)
    with pytest.raises(UsageError, match="set SIXFOLD_BUS"):
        asyncio.run(App("shop").request(Placed(order_id="a"), data_dir=sixfold.data_dir))
    sixfold.run_ok("--app", str(sixfold.app), "generate", "asyncapi")
    assert not (sixfold.data_dir / "bus").exists()
    sixfold.run_ok("--bus", "embedded:", "topics", "list")


def test_a_service_link_is_no_misspelled_setting() -> None:
    registry_settings.from_environment({"SIXFOLD_REGISTRY_PORT_8081_TCP_ADDR": "10.0.0.1"})
    with pytest.raises(UsageError, match="not a setting"):
        registry_settings.from_environment({"SIXFOLD_REGISTRY_PORTS": "1"})


class Placed(Event, topic="placed", key="order_id"):
    order_id: str
    customer: str = ""


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"on": Placed, "start": "latest"}, {("f", "placed", "latest")}),
        ({"on": Placed, "retry": Retry(mode="topic")}, {("f", "placed", "earliest"), ("f", "f.retry", "earliest")}),
        ({"on": [Placed, "placed.*"]}, {("f", None, "earliest")}),
        (
            {"on": Placed, "key_by": {Placed: "customer"}},
            {("f.key-by", "placed", "earliest"), ("f", "f.by-key", "earliest")},
        ),
    ],
)
def test_keda_gets_a_trigger_for_each_group_and_topic(options: dict[str, object], expected: set[object]) -> None:
    async def handle(event: object, ctx: object) -> None: ...

    declared = function(name="f", **options)(handle)  # type: ignore[call-overload]
    scheduled = function(name="tick", every="* * * * *")(handle)
    document = keda.build_scaled_object(
        [declared, scheduled], deployment="d", bootstrap="k:1", lag_per_pod=1, replicas_max=2
    )
    triggers = [trigger["metadata"] for trigger in document["spec"]["triggers"]]
    assert {(entry["consumerGroup"], entry.get("topic"), entry["offsetResetPolicy"]) for entry in triggers} == expected
