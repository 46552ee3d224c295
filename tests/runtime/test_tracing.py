"""Spans of publishers and functions."""

from __future__ import annotations

import http.server
import os
import queue
import subprocess
import sys
import threading
from collections.abc import Sequence
from typing import Any

import msgspec
import pytest
from opentelemetry import trace
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.sdk.trace import ReadableSpan, Span, SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode
from structlog.testing import capture_logs
from tests.runtime.sample_events import Bill, Order, orders

from sixfold import Batch, BatchContext, Context, PermanentError, Publisher, function
from sixfold.function import AnyFunction
from sixfold.publisher import record_of
from sixfold.telemetry import tracing
from sixfold.testing import Harness
from sixfold_events import cloudevents

EXPORTER = InMemorySpanExporter()
PROVIDER = TracerProvider()
PROVIDER.add_span_processor(SimpleSpanProcessor(EXPORTER))


class Traced:
    """A harness with spans, and the spans of its process and publisher."""

    def __init__(self, *functions: AnyFunction) -> None:
        EXPORTER.clear()
        self.spans = tracing.Tracing(PROVIDER)
        self.harness = Harness(*functions, events=[Order, Bill])
        self.harness.process.tracing = self.spans

    async def handle(self, *orders: Order) -> None:
        publisher = Publisher(self.harness.bus, source="/test", clock=self.harness.clock, spans=self.spans)
        await publisher.publish(*orders, correlation_id="c-1")
        await self.harness.until_idle()

    def named(self, name: str) -> list[ReadableSpan]:
        return [span for span in EXPORTER.get_finished_spans() if span.name == name]


def told(span: ReadableSpan) -> dict[str, Any]:
    return dict(span.attributes or {})


def context(span: ReadableSpan) -> Any:
    return span.get_span_context()


@function(on=Order, emits=[Bill])
async def bill(order: Order, ctx: Context) -> None:
    with trace.get_tracer("user", tracer_provider=PROVIDER).start_as_current_span("of the user"):
        ctx.emit(Bill(number=order.number))


@function(on=Order, emits=[Bill])
def sync(order: Order, ctx: Context) -> None:
    with trace.get_tracer("user", tracer_provider=PROVIDER).start_as_current_span("of the user"):
        ctx.emit(Bill(number=order.number))


@pytest.mark.parametrize("each", [bill, sync], ids=lambda each: str(each.name))
async def test_one_trace_contains_publishing_handling_and_emitting(each: AnyFunction) -> None:
    traced = Traced(each)
    async with traced.harness as harness:
        await traced.handle(Order(number=1))
        (record,) = await harness.records("shop.bills")
    (sent,), (processed,) = traced.named("send shop.orders"), traced.named("process shop.orders")
    (created,), (own,) = traced.named("create shop.bills"), traced.named("of the user")
    assert (sent.kind, processed.kind, created.kind) == (SpanKind.PRODUCER, SpanKind.CONSUMER, SpanKind.PRODUCER)
    for child, parent in ((processed, sent), (created, processed), (own, processed)):
        assert child.parent is not None
        assert (child.parent.span_id, child.parent.trace_id) == (context(parent).span_id, context(sent).trace_id)
    assert [link.context.span_id for link in processed.links] == [context(sent).span_id]
    attributes = cloudevents.attributes_of(record.headers)
    assert attributes.traceparent == tracing.traceparent_of(context(created))
    assert told(created) == {
        "messaging.system.name": "sixfold",
        "messaging.operation.name": "create",
        "messaging.operation.type": "create",
        "messaging.destination.name": "shop.bills",
        "messaging.message.id": attributes.id,
        "cloudevents.event_type": Bill.__event__.type,
        "sixfold.correlation_id": "c-1",
        "sixfold.causation_id": told(sent)["messaging.message.id"],
    }
    handled = {
        "messaging.operation.name": "process",
        "messaging.consumer.group.name": each.name,
        "kafka.message.key": "1",
        "kafka.offset": 0,
        "sixfold.correlation_id": "c-1",
        "sixfold.attempt": 1,
    }
    assert told(processed) | handled == told(processed)
    assert "messaging.destination.partition.id" in told(processed)


async def test_a_batch_has_one_span_with_links() -> None:
    @function(on=Order, emits=[Bill], batch=Batch(size=100, window_s=1.0), ordering="none")
    async def batched(orders: Sequence[Order], ctx: BatchContext) -> None:
        for index, order in enumerate(orders):
            if order.number == 13:
                ctx.fail(index, PermanentError("unlucky"))
            else:
                ctx[index].emit(Bill(number=order.number))

    traced = Traced(batched)
    async with traced.harness:
        await traced.handle(*orders(12, 15))
    sent = {context(span).span_id: context(span).trace_id for span in traced.named("send shop.orders")}
    batches = traced.named("process shop.orders")
    assert sum(told(span)["messaging.batch.message_count"] for span in batches) == 3
    assert {link.context.span_id for span in batches for link in span.links} == sent.keys()
    assert [told(span)["sixfold.batch.failed_count"] for span in batches if "error.type" in told(span)] == [1]
    assert {span.parent.span_id for span in traced.named("create shop.bills") if span.parent} < sent.keys()


async def test_the_last_traceparent_of_a_record_counts() -> None:
    """OpenTelemetry's instrumentation of Kafka clients adds one to a forwarded record that already has one."""

    @function(on=Order, batch=Batch(size=1))
    async def batched(orders: Sequence[Order], ctx: BatchContext) -> None: ...

    traced = Traced(batched)
    async with traced.harness as harness:
        made = record_of(Order(number=1), source="/test", clock=harness.clock)
        added = [("traceparent", f"00-{digit * 32}-{digit * 16}-01".encode()) for digit in "12"]
        await harness.publish_records(msgspec.structs.replace(made, headers=[*made.headers, *added]))
        await harness.until_idle()
    (span,) = traced.named("process shop.orders")
    assert [f"{link.context.span_id:016x}" for link in span.links] == ["2" * 16]


def test_without_configuration_opentelemetry_is_not_imported() -> None:
    code = """
import sys
import sixfold, sixfold.worker.runner, sixfold.publisher
from sixfold.telemetry import tracing
tracing.configure({}, "x")
tracing.configure({"OTEL_TRACES_EXPORTER": "otlp", "OTEL_SDK_DISABLED": "true"}, "x")
assert tracing.current() is None
assert not [name for name in sys.modules if name.startswith("opentelemetry")]
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def output_with(**settings: str) -> str:
    """What a program prints that creates a span with these settings."""
    code = """
import os
from sixfold.telemetry import tracing
from sixfold_events import cloudevents
tracing.configure(os.environ, "worker-1")
assert tracing.current().created("topic", "kafka", cloudevents.Attributes(id="i", type="t", source="/s"))
"""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("OTEL_")} | settings
    return subprocess.check_output([sys.executable, "-c", code], env=environment, text=True, timeout=60)


def test_the_environment_configures_tracing() -> None:
    said = output_with(OTEL_TRACES_EXPORTER="console", OTEL_SERVICE_NAME="shop")
    for each in ('"create topic"', '"service.name": "shop"', '"service.instance.id": "worker-1"'):
        assert each in said
    with capture_logs() as logs:
        tracing.configure({"OTEL_TRACES_EXPORTER": "smoke"}, "x")
    assert [log["action"] for log in logs] == ["tracing.off"]


def test_spans_are_exported_by_otlp() -> None:
    received: queue.SimpleQueue[tuple[str, bytes]] = queue.SimpleQueue()

    class Collector(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            received.put((self.path, self.rfile.read(int(self.headers["content-length"]))))
            self.send_response(200)
            self.send_header("content-length", "0")
            self.end_headers()

        def log_message(self, *words: object) -> None: ...

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Collector) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        output_with(OTEL_EXPORTER_OTLP_ENDPOINT=f"http://127.0.0.1:{server.server_port}")
        server.shutdown()
    path, body = received.get_nowait()
    [resource] = ExportTraceServiceRequest.FromString(body).resource_spans
    [scope] = resource.scope_spans
    assert (path, scope.scope.name, [span.name for span in scope.spans]) == ("/v1/traces", "sixfold", ["create topic"])
    assert "worker-1" in {each.value.string_value for each in resource.resource.attributes}


class Unended(SpanProcessor):
    def __init__(self) -> None:
        self.spans: set[int] = set()
        self.most = 0

    def on_start(self, span: Span, parent_context: Any = None) -> None:
        self.spans.add(context(span).span_id)
        self.most = max(self.most, len(self.spans))

    def on_end(self, span: ReadableSpan) -> None:
        self.spans.discard(context(span).span_id)


async def test_each_record_has_its_own_trace_whose_spans_end() -> None:
    """The span of a failed handler contains the error."""

    @function(on=Order)
    async def ending(order: Order, ctx: Context) -> None:
        if order.number % 3 == 0:
            raise PermanentError("unlucky")

    traced, still_open = Traced(ending), Unended()
    PROVIDER.add_span_processor(still_open)
    async with traced.harness:
        for order in orders(60):
            await traced.handle(order)
            assert not still_open.spans
            assert not trace.get_current_span().get_span_context().is_valid
    assert still_open.most < 10
    handled = traced.named("process shop.orders")
    failed = [span for span in handled if span.status.status_code is StatusCode.ERROR]
    assert [told(span)["kafka.message.key"] for span in failed] == [str(number) for number in range(0, 60, 3)]
    assert {told(span)["error.type"] for span in failed} == {"PermanentError"}
    assert {event.name for span in failed for event in span.events} == {"exception"}
    sent = {context(span).span_id: context(span).trace_id for span in traced.named("send shop.orders")}
    assert (len(handled), len(set(sent.values()))) == (60, 60)
    assert {span.parent.span_id for span in handled if span.parent} == sent.keys()
