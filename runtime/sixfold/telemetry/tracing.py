"""OpenTelemetry spans for publishing, emitting and handling events.

OpenTelemetry is imported only if it is configured: by environment variables (`OTEL_TRACES_EXPORTER`,
`OTEL_EXPORTER_OTLP_ENDPOINT`; needs the extra `otel`), or by a tracer provider that was set before `Process` was
created. If `Process.tracing` is None, there is no overhead per record.

A span `send` or `create` (PRODUCER) is the creation context of an event, and its `traceparent` is stored with the
event. When a single record is handled, the span `process` (CONSUMER) is a child of this span and links to it. The span
of a batch links to the creation contexts of all its records.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
import structlog

from sixfold.bus.base import NewRecord, Record
from sixfold_events.records import cloudevents

if TYPE_CHECKING:
    from opentelemetry.trace import Span, SpanContext, TracerProvider


# Names of spans and attributes, from OpenTelemetry's semantic conventions for messaging, and our own.

Value = str | int | bool

ATTRIBUTE_NAMES: dict[str, str] = {
    "system": "messaging.system.name",
    "operation": "messaging.operation.name",
    "operation_type": "messaging.operation.type",
    "topic": "messaging.destination.name",
    "partition": "messaging.destination.partition.id",
    "group": "messaging.consumer.group.name",
    "batch": "messaging.batch.message_count",
    "id": "messaging.message.id",
    "offset": "kafka.offset",
    "key": "kafka.message.key",
    "error": "error.type",
    "correlation": "sixfold.correlation_id",
    "causation": "sixfold.causation_id",
    "type": "cloudevents.event_type",
    "attempt": "sixfold.attempt",
    "failed": "sixfold.batch.failed_count",
}
"""Full attribute names by short name."""

SEND = "send"
CREATE = "create"
PROCESS = "process"
"""Operations: publishing an event, emitting an event that is published with others, handling records."""


def to_span_attributes(**values: Value | None) -> dict[str, Value]:
    """Replaces short keys such as `topic` by OpenTelemetry's attribute names. Omits None and empty strings."""
    return {ATTRIBUTE_NAMES[key]: value for key, value in values.items() if value is not None and value != ""}


Handler = Callable[[Any, Any], Awaitable[Any]]
ENDPOINTS = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT")
PROTOCOLS = ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL")
EXPORTERS = {
    "otlp http/protobuf": "opentelemetry.exporter.otlp.proto.http.trace_exporter:OTLPSpanExporter",
    "otlp grpc": "opentelemetry.exporter.otlp.proto.grpc.trace_exporter:OTLPSpanExporter",
    "console": "opentelemetry.sdk.trace.export:ConsoleSpanExporter",
}
LINKS_MAX = 128
"""Maximum links of a batch's span; the SDK has the same limit."""


class TraceContext(NamedTuple):
    """The headers of W3C Trace Context."""

    traceparent: str = ""
    tracestate: str = ""


def get_current() -> Tracing | None:
    """Returns a `Tracing` that uses this process's OpenTelemetry tracer provider; None if no provider is set."""
    module = sys.modules.get("opentelemetry.trace")
    if module is None:
        return None
    provider = module.get_tracer_provider()
    if isinstance(provider, module.ProxyTracerProvider | module.NoOpTracerProvider):
        return None
    return Tracing(provider)


def get_current_context() -> TraceContext:
    """Returns the context of the current span; empty if there is none."""
    module = sys.modules.get("opentelemetry.trace")
    context = None if module is None else module.get_current_span().get_span_context()
    if context is None or not context.is_valid:
        return TraceContext()
    return TraceContext(format_traceparent(context), context.trace_state.to_header())


def configure(environment: Mapping[str, str], instance: str) -> None:
    """Sets a tracer provider from OpenTelemetry's environment variables, unless one is already set.

    Spans are exported in the background and at the end of the process. If packages are missing, a warning names them.
    """
    exporter_name = environment.get("OTEL_TRACES_EXPORTER") or (
        "otlp" if any(map(environment.get, ENDPOINTS)) else "none"
    )
    if (
        environment.get("OTEL_SDK_DISABLED", "").lower() == "true"
        or exporter_name == "none"
        or get_current() is not None
    ):
        return
    if exporter_name == "otlp":
        exporter_name += " " + next(filter(None, map(environment.get, PROTOCOLS)), "http/protobuf").strip().lower()
    log = structlog.get_logger()
    if exporter_name not in EXPORTERS:
        log.warning(
            "tracing disabled: unknown exporter", action="tracing.off", exporter=exporter_name, known=[*EXPORTERS]
        )
        return
    module, _, name = EXPORTERS[exporter_name].partition(":")
    try:
        from opentelemetry import trace
        from opentelemetry.sdk.resources import OTELResourceDetector, Resource
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import BatchSpanProcessor

        exporter = getattr(importlib.import_module(module), name)()
    except ImportError as error:
        packages = "sixfold[otel]" + (" and opentelemetry-exporter-otlp-proto-grpc" if "grpc" in exporter_name else "")
        log.warning(
            "tracing disabled: a package is missing", action="tracing.off", install=packages, missing=error.name
        )
        return
    defaults = Resource.create({"service.name": "sixfold", "service.instance.id": instance})
    provider = TracerProvider(resource=defaults.merge(OTELResourceDetector().detect()))
    provider.add_span_processor(BatchSpanProcessor(exporter))
    trace.set_tracer_provider(provider)


class Tracing:
    """Creates the OpenTelemetry spans for publishing, emitting and handling events."""

    def __init__(self, provider: TracerProvider) -> None:
        from opentelemetry import trace
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

        self._trace = trace
        self._propagator = TraceContextTextMapPropagator()
        self._tracer = provider.get_tracer("sixfold")

    @contextmanager
    def send_span(self, records: Sequence[NewRecord], system: str) -> Iterator[list[NewRecord]]:
        """Opens a tracing span for each of `records` while the `with` block publishes them.

        Yields copies of the records whose `traceparent` headers name the new spans. The parent of a new span is the
        span in the record's original `traceparent` header, or else the current span.
        """
        spans: list[Span] = []
        traced_records: list[NewRecord] = []
        for record in records:
            attributes = cloudevents.parse_attributes(record.headers)
            parent = self._parse_traceparent(attributes.traceparent)
            span = self._tracer.start_span(
                f"{SEND} {record.topic}",
                context=None if parent is None else self._extract_parent_context(attributes),
                kind=self._trace.SpanKind.PRODUCER,
                attributes=self._build_attributes(SEND, record.topic, system, attributes),
            )
            spans.append(span)
            other_headers = [header for header in record.headers if header[0] != "traceparent"]
            headers = [*other_headers, ("traceparent", format_traceparent(span.get_span_context()).encode())]
            if parent is None and (state := span.get_span_context().trace_state):
                headers.append(("tracestate", state.to_header().encode()))
            traced_records.append(msgspec.structs.replace(record, headers=headers))
        try:
            yield traced_records
        except BaseException as error:
            for span in spans:
                self._record_error(span, error)
            raise
        finally:
            for span in spans:
                span.end()

    def record_create_span(self, topic: str, system: str, attributes: cloudevents.Attributes) -> str:
        """Records the span for an event that a handler emits, and returns the span's W3C traceparent.

        The parent of the span is `attributes.traceparent`.
        """
        span = self._tracer.start_span(
            f"{CREATE} {topic}",
            context=self._extract_parent_context(attributes),
            kind=self._trace.SpanKind.PRODUCER,
            attributes=self._build_attributes(CREATE, topic, system, attributes),
        )
        span.end()
        return format_traceparent(span.get_span_context())

    @contextmanager
    def process_span(
        self, record: Record, attributes: cloudevents.Attributes, *, attempt: int, group: str, system: str
    ) -> Iterator[str]:
        """Creates a span for the handling of one record. Yields the traceparent for its emitted events."""
        values = {
            **self._build_attributes(PROCESS, record.topic, system, attributes),
            **to_span_attributes(
                group=group,
                partition=str(record.partition),
                offset=record.offset,
                key=None if record.key is None else record.key.decode(errors="replace"),
                attempt=attempt,
            ),
        }
        with self._start_consumer_span(record.topic, values, [attributes.traceparent], attributes) as span:
            yield format_traceparent(span.get_span_context())

    def wrap_batch_handler(self, call: Handler, group: str, system: str, records: Sequence[Record]) -> Handler:
        """Wraps the handler `call` in a tracing span for a batch, with links to the spans that created `records`."""

        async def call_traced(events: Any, effects: Any) -> Any:
            topic = records[0].topic
            values = to_span_attributes(
                system=system,
                operation=PROCESS,
                operation_type=PROCESS,
                topic=topic,
                group=group,
                batch=len(records),
                attempt=effects.attempt,
            )
            parents = [_get_header(record, "traceparent") for record in records[:LINKS_MAX]]
            with self._start_consumer_span(topic, values, parents, None) as span:
                result = await call(events, effects)
                if effects.failures:
                    first = next(iter(effects.failures.values()))
                    self._record_error(span, first)
                    span.set_attributes(to_span_attributes(failed=len(effects.failures)))
                return result

        return call_traced

    @contextmanager
    def _start_consumer_span(
        self, topic: str, values: dict[str, Value], links: Sequence[str], parent: cloudevents.Attributes | None
    ) -> Iterator[Span]:
        contexts = [context for link in links if (context := self._parse_traceparent(link)) is not None]
        with self._tracer.start_as_current_span(
            f"{PROCESS} {topic}",
            context=self._extract_parent_context(parent),
            kind=self._trace.SpanKind.CONSUMER,
            attributes=values,
            links=[self._trace.Link(context) for context in contexts],
            record_exception=False,
            set_status_on_exception=False,
        ) as span:
            try:
                yield span
            except BaseException as error:
                self._record_error(span, error)
                raise

    def _build_attributes(
        self, operation: str, topic: str, system: str, attributes: cloudevents.Attributes
    ) -> dict[str, Value]:
        return to_span_attributes(
            system=system,
            operation=operation,
            operation_type=operation,
            topic=topic,
            id=attributes.id,
            type=attributes.type,
            correlation=attributes.correlation_id or attributes.id,
            causation=attributes.causation_id,
        )

    def _record_error(self, span: Span, error: BaseException) -> None:
        span.record_exception(error)
        span.set_status(self._trace.StatusCode.ERROR, str(error))
        span.set_attributes(to_span_attributes(error=type(error).__qualname__))

    def _parse_traceparent(self, traceparent: str) -> SpanContext | None:
        context = self._propagator.extract({"traceparent": traceparent})
        span_context = self._trace.get_current_span(context).get_span_context()
        return span_context if span_context.is_valid else None

    def _extract_parent_context(self, parent: cloudevents.Attributes | None) -> Any:
        """Returns an OpenTelemetry context in which a new span becomes a child of the event `parent`.

        Without a valid traceparent, the context is empty. The current span is never used: it did not cause the event.
        """
        headers = {} if parent is None else {"traceparent": parent.traceparent, "tracestate": parent.tracestate}
        return self._propagator.extract(headers)


def format_traceparent(context: SpanContext) -> str:
    """The W3C traceparent header for a span context."""
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{int(context.trace_flags):02x}"


def get_messaging_system(bus_url: str) -> str:
    """Returns the name of the messaging system for the attributes of spans: `kafka`, or else `sixfold`."""
    return "kafka" if bus_url.startswith("kafka:") else "sixfold"


def _get_header(record: Record, name: str) -> str:
    return (dict(record.headers).get(name) or b"").decode(errors="replace")  # the last one, as `parse_attributes` takes
