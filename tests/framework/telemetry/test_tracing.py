"""Spans of publishers and functions."""

from __future__ import annotations

import http.server
import os
import subprocess
import sys
import threading
from typing import Any

import pytest
import structlog
from opentelemetry import trace
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode
from tests.framework.sample_events import Bill, Order, batched, billing, create_record, orders
from tests.support.timeouts import HANG_TIMEOUT_S
from tests.support.waiting import deliver

from sixfold import Context, Publisher, function
from sixfold.declaration.functions import AnyFunction
from sixfold.telemetry import tracing
from sixfold.testing import Harness
from sixfold_events.records import cloudevents

EXPORTER = InMemorySpanExporter()
PROVIDER = TracerProvider()
PROVIDER.add_span_processor(SimpleSpanProcessor(EXPORTER))


def create_traced_harness(traced_function: AnyFunction) -> Harness:
    EXPORTER.clear()
    harness = Harness(traced_function, allow_dead_letters=True)
    harness.process.tracing = tracing.Tracing(PROVIDER)
    return harness


async def handle(harness: Harness, *orders: Order) -> None:
    publisher = Publisher(harness.bus, source="/test", clock=harness.clock, spans=harness.process.tracing)
    await publisher.publish(*orders, correlation_id="c-1")
    await harness.until_idle()


def find_spans(name: str) -> list[ReadableSpan]:
    return [span for span in EXPORTER.get_finished_spans() if span.name == name]


def get_attributes(span: ReadableSpan) -> dict[str, Any]:
    return dict(span.attributes or {})


def context(span: ReadableSpan) -> Any:
    return span.get_span_context()


@function(on=Order, emits=[Bill])
def sync(order: Order, ctx: Context) -> None:
    with trace.get_tracer("user", tracer_provider=PROVIDER).start_as_current_span("of the user"):
        ctx.emit(Bill(number=order.number))


@function(on=Order, emits=[Bill])
async def bill(order: Order, ctx: Context) -> None:
    sync(order, ctx)


@pytest.mark.parametrize("traced_function", [bill, sync], ids=lambda traced_function: str(traced_function.name))
async def test_one_trace_contains_publishing_handling_and_emitting(traced_function: AnyFunction) -> None:
    async with create_traced_harness(traced_function) as harness:
        await handle(harness, Order(number=1))
        (record,) = await harness.records("shop.bills")
    (sent,) = find_spans("send shop.orders")
    (processed,) = find_spans("process shop.orders")
    (created,) = find_spans("create shop.bills")
    (own,) = find_spans("of the user")
    assert (sent.kind, processed.kind, created.kind) == (SpanKind.PRODUCER, SpanKind.CONSUMER, SpanKind.PRODUCER)
    for child, parent in ((processed, sent), (created, processed), (own, processed)):
        assert child.parent is not None
        assert (child.parent.span_id, child.parent.trace_id) == (context(parent).span_id, context(sent).trace_id)
    assert [link.context.span_id for link in processed.links] == [context(sent).span_id]
    attributes = cloudevents.parse_attributes(record.headers)
    assert attributes.traceparent == tracing.format_traceparent(context(created))
    assert get_attributes(created) == {
        "messaging.system.name": "sixfold",
        "messaging.operation.name": "create",
        "messaging.operation.type": "create",
        "messaging.destination.name": "shop.bills",
        "messaging.message.id": attributes.id,
        "cloudevents.event_type": Bill.__event__.type,
        "sixfold.correlation_id": "c-1",
        "sixfold.causation_id": get_attributes(sent)["messaging.message.id"],
    }
    handled = {
        "messaging.operation.name": "process",
        "messaging.consumer.group.name": traced_function.name,
        "kafka.message.key": "1",
        "kafka.offset": 0,
        "sixfold.correlation_id": "c-1",
        "sixfold.attempt": 1,
    }
    assert get_attributes(processed) | handled == get_attributes(processed)
    assert "messaging.destination.partition.id" in get_attributes(processed)


async def test_a_batch_has_one_span_with_links() -> None:
    async with create_traced_harness(batched(billing, window_s=1)) as harness:
        await handle(harness, *orders(-1, 2))
    sent = {context(span).span_id: context(span).trace_id for span in find_spans("send shop.orders")}
    batches = find_spans("process shop.orders")
    assert sum(get_attributes(span)["messaging.batch.message_count"] for span in batches) == 3
    assert {link.context.span_id for span in batches for link in span.links} == sent.keys()
    assert [
        get_attributes(span)["sixfold.batch.failed_count"] for span in batches if "error.type" in get_attributes(span)
    ] == [1]
    assert {span.parent.span_id for span in find_spans("create shop.bills") if span.parent} < sent.keys()


async def test_the_last_traceparent_of_a_record_counts() -> None:
    """OpenTelemetry's instrumentation of Kafka clients adds one to a forwarded record that already has one."""
    async with create_traced_harness(batched(billing)) as harness:
        added = [("traceparent", f"00-{digit * 32}-{digit * 16}-01".encode()) for digit in "12"]
        await deliver(harness, create_record(Order(number=1), headers=added))
    (span,) = find_spans("process shop.orders")
    assert [f"{link.context.span_id:016x}" for link in span.links] == ["2" * 16]


@pytest.mark.parametrize("is_traced", [False, True])
@pytest.mark.parametrize("traced_function", [bill, sync, batched(billing)], ids=["async", "plain", "batch"])
async def test_outputs_keep_the_tracestate(traced_function: AnyFunction, is_traced: bool) -> None:
    headers = [("traceparent", f"00-{'1' * 32}-{'1' * 16}-01".encode()), ("tracestate", b"a=1,b=2")]
    async with create_traced_harness(traced_function) if is_traced else Harness(traced_function) as harness:
        await deliver(harness, create_record(Order(number=1), headers=headers))
        (record,) = await harness.records("shop.bills")
    assert [value for name, value in record.headers if name == "tracestate"] == [b"a=1,b=2"]
    if is_traced:
        (span,) = find_spans("create shop.bills")
        assert context(span).trace_state.to_header() == "a=1,b=2"


@pytest.mark.parametrize(
    ("settings", "name"),
    [
        ({}, "sixfold"),
        ({"OTEL_RESOURCE_ATTRIBUTES": "service.name=shop"}, "shop"),
        ({"OTEL_RESOURCE_ATTRIBUTES": "service.name=shop", "OTEL_SERVICE_NAME": "bank"}, "bank"),
    ],
)
def test_the_service_has_the_name_that_opentelemetry_specifies(settings: dict[str, str], name: str) -> None:
    assert f'"service.name": "{name}"' in output_with(OTEL_TRACES_EXPORTER="console", **settings)


@pytest.mark.parametrize("variable", tracing.PROTOCOLS)
def test_grpc_gets_its_own_exporter_or_names_its_package(variable: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "opentelemetry.exporter.otlp.proto.grpc.trace_exporter", None)
    monkeypatch.setattr(trace, "set_tracer_provider", pytest.fail)
    with structlog.testing.capture_logs() as lines:
        tracing.configure({"OTEL_TRACES_EXPORTER": "otlp", variable: "grpc"}, "worker-1")
    assert ["opentelemetry-exporter-otlp-proto-grpc" in line["install"] for line in lines] == [True]


def test_without_configuration_opentelemetry_is_not_imported() -> None:
    code = """
import sys, sixfold.worker.lifecycle, sixfold.telemetry.tracing as tracing
tracing.configure({}, "x")
tracing.configure({"OTEL_TRACES_EXPORTER": "otlp", "OTEL_SDK_DISABLED": "true"}, "x")
assert not [name for name in sys.modules if name.startswith("opentelemetry")]
"""
    subprocess.run([sys.executable, "-c", code], check=True)


def output_with(**settings: str) -> str:
    """What a program prints that creates a span with these settings."""
    code = """
import os
from sixfold.telemetry import tracing
from sixfold_events.records import cloudevents
tracing.configure(os.environ, "worker-1")
assert tracing.get_current().record_create_span("topic", "kafka", cloudevents.Attributes(id="i", type="t", source="/s"))
"""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("OTEL_")} | settings
    return subprocess.check_output([sys.executable, "-c", code], env=environment, text=True, timeout=HANG_TIMEOUT_S)


def test_the_environment_selects_the_exporter() -> None:
    received: list[tuple[str, bytes]] = []

    class Collector(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            received.append((self.path, self.rfile.read(int(self.headers["content-length"]))))
            self.send_response(200)
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Collector) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        output_with(OTEL_EXPORTER_OTLP_ENDPOINT=f"http://127.0.0.1:{server.server_port}")
    [(path, body)] = received
    [resource] = ExportTraceServiceRequest.FromString(body).resource_spans
    [scope] = resource.scope_spans
    assert (path, scope.scope.name, [span.name for span in scope.spans]) == ("/v1/traces", "sixfold", ["create topic"])
    assert "worker-1" in {attribute.value.string_value for attribute in resource.resource.attributes}


async def test_each_record_has_its_own_trace_whose_spans_end() -> None:
    """The span of a failed handler contains the error."""
    async with create_traced_harness(billing) as harness:
        for count, order in enumerate(orders(-2, 3), 1):
            await handle(harness, order)
            assert len(find_spans("process shop.orders")) == count
            assert not trace.get_current_span().get_span_context().is_valid
    handled = find_spans("process shop.orders")
    failed = [span for span in handled if span.status.status_code is StatusCode.ERROR]
    assert [get_attributes(span)["kafka.message.key"] for span in failed] == ["-2", "-1"]
    assert {get_attributes(span)["error.type"] for span in failed} == {"PermanentError"}
    assert {event.name for span in failed for event in span.events} == {"exception"}
    assert len({context(span).trace_id for span in handled}) == 5
