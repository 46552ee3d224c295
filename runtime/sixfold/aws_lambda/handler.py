"""Converts a Lambda handler `handler(event, context)`, async or sync, to a `Function`.

The worker passes batches of raw records, which are converted to Lambda's Kafka event. The handler's response tells
which of them failed. The handler runs in its own process (`execution_environment.py`), which may import this module as
well; so modules that only a worker needs are imported at the first call.
"""

from __future__ import annotations

import base64
import datetime
import functools
import inspect
import json
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import msgspec

from sixfold import errors
from sixfold.aws_lambda.execution_environment import (
    Configuration,
    ExecutionEnvironments,
    HandlerReference,
    find_handler_reference,
)
from sixfold.bus.base import EARLIEST, Record, Start
from sixfold.declaration import filters
from sixfold.declaration.functions import (
    STATELESS_WORKERS,
    Batch,
    Function,
    FunctionDefinitionError,
    Ordering,
    Retry,
    StartName,
    WorkerCount,
    check,
    parse_start,
    parse_workers,
)
from sixfold.declaration.handler_types import accepts_arguments
from sixfold.worker.failures.outage import CallFailedError
from sixfold_events.classes.options import reject_unknown

if TYPE_CHECKING:
    from sixfold.invocation.context import BatchContext

# The event that Lambda passes for records of a Kafka cluster. Free of I/O.
# Source: AWS Lambda Developer Guide, "Using Lambda with self-managed Apache Kafka" and "… with Amazon MSK".

SOURCE = "SelfManagedKafka"
MSK_SOURCE = "aws:kafka"


def to_kafka_event(records: Iterable[Record], bootstrap_servers: str, event_source_arn: str = "") -> dict[str, Any]:
    """Converts records to Lambda's Kafka event, grouped by `topic-partition`.

    Keys and values are base64; header values are lists of signed bytes, as in Java. A record without a key has no
    `key`, and a tombstone has no `value`. With `event_source_arn`, the event has the form of Amazon MSK.
    """
    grouped: dict[str, list[dict[str, Any]]] = {}
    for record in records:
        item: dict[str, Any] = {
            "topic": record.topic,
            "partition": record.partition,
            "offset": record.offset,
            "timestamp": record.timestamp_ms,
            "timestampType": "LOG_APPEND_TIME" if record.log_append_time else "CREATE_TIME",
        }
        if record.key is not None:
            item["key"] = base64.b64encode(record.key).decode()
        if record.value is not None:
            item["value"] = base64.b64encode(record.value).decode()
        item["headers"] = [{name: _to_signed_bytes(data or b"")} for name, data in record.headers]
        grouped.setdefault(format_partition_name(record), []).append(item)
    source = (
        {"eventSource": MSK_SOURCE, "eventSourceArn": event_source_arn} if event_source_arn else {"eventSource": SOURCE}
    )
    return {**source, "bootstrapServers": bootstrap_servers, "records": grouped}


def format_partition_name(record: Record) -> str:
    """Lambda's name for a record's partition, for example `orders-0`."""
    return f"{record.topic}-{record.partition}"


def format_bootstrap_servers(bus_url: str) -> str:
    """Returns `bootstrapServers` for a Lambda event: the Kafka cluster's addresses, or `embedded:0`."""
    scheme, _, rest = bus_url.partition(":")
    return rest.removeprefix("//") if scheme == "kafka" else f"{scheme}:0"


def _to_signed_bytes(data: bytes) -> list[int]:
    """Converts bytes to numbers from -128 to 127."""
    return [byte - 256 if byte > 127 else byte for byte in data]


# The response of a handler to a batch, by Lambda's rules for `ReportBatchItemFailures` with Kafka. Free of I/O.
# =====================================================================  ===========================================
# response                                                               result
# =====================================================================  ===========================================
# None, `{}`, an object without `batchItemFailures`                      every record is done
# `{"batchItemFailures": []}`, `{"batchItemFailures": null}`             every record is done
# `{"itemIdentifier": {"partition": "orders-0", "offset": 15}}` in it    that record and all later ones of its
#                                                                        partition have failed; the rest is done
# a name in another case (`batchitemfailures`, `ItemIdentifier`)         the whole batch has failed
# an identifier that is malformed, or of no record of the batch          the whole batch has failed
# anything but an object                                                 the whole batch has failed
# =====================================================================  ===========================================
# An invalid response fails the whole batch, so that a typing error loses no records.

FAILURES = "batchItemFailures"
IDENTIFIER = "itemIdentifier"


class MalformedResponseError(CallFailedError):
    """The handler's response is invalid, so the whole batch counts as failed."""


class ReportedFailureError(CallFailedError):
    """The handler reported this record as failed."""


class BehindFailureError(CallFailedError):
    """A record must be retried because the Lambda handler reported an earlier record of its partition as failed."""


def parse_failures(response: Any, records: Sequence[Record]) -> dict[int, errors.TemporaryError]:
    """Reads a Lambda handler's partial batch response. Returns an error for each failed record, by its batch index.

    Raises MalformedResponseError if the response is invalid.
    """
    if response is None:
        return {}
    if not isinstance(response, Mapping):
        raise MalformedResponseError(f'expected None or {{"{FAILURES}": […]}}, found {_truncate_repr(response)}')
    for name in response:
        if name != FAILURES and isinstance(name, str) and name.lower() == FAILURES.lower():
            raise MalformedResponseError(f"expected {FAILURES!r}, found {name!r}; names are case-sensitive")
    item_failures = response.get(FAILURES)
    if item_failures is None:
        return {}
    if not isinstance(item_failures, Sequence) or isinstance(item_failures, str | bytes):
        raise MalformedResponseError(f"{FAILURES}: expected a list, found {_truncate_repr(item_failures)}")
    indexes = {(format_partition_name(record), record.offset): index for index, record in enumerate(records)}
    reported = {_find_index(item_failure, indexes) for item_failure in item_failures}
    failed: dict[int, errors.TemporaryError] = {}
    first_failed_offsets: dict[str, int] = {}
    for index, record in enumerate(records):
        partition = format_partition_name(record)
        if index in reported:
            first_failed_offsets.setdefault(partition, record.offset)
            failed[index] = ReportedFailureError(f"the handler reported it in {FAILURES}")
        elif partition in first_failed_offsets:
            failed[index] = BehindFailureError(f"offset {first_failed_offsets[partition]} of {partition} failed before")
    return failed


def _find_index(failure: Any, indexes: Mapping[tuple[str, int], int]) -> int:
    """Returns the index in the batch of a record that the handler reported as failed."""
    if not isinstance(failure, Mapping) or IDENTIFIER not in failure:
        raise MalformedResponseError(f'{FAILURES}: expected {{"{IDENTIFIER}": …}}, found {_truncate_repr(failure)}')
    match failure[IDENTIFIER]:
        case {"partition": str(partition), "offset": int(offset)} if not isinstance(offset, bool):
            if (partition, offset) not in indexes:
                raise MalformedResponseError(
                    f"{IDENTIFIER}: offset {offset} of {partition} is not in the batch; expected a record of "
                    'the event, with its partition as "topic-partition"'
                )
            return indexes[partition, offset]
        case other:
            raise MalformedResponseError(
                f'{IDENTIFIER}: expected {{"partition": "topic-0", "offset": 15}}, found {_truncate_repr(other)}'
            )


def _truncate_repr(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 100 else f"{text[:100]}…"


Code = Callable[[Any, Any], Any]
"""A handler with AWS's signature."""
BATCH = Batch(bytes_max=4_400_000, bisect=False)
"""Lambda's default. Base64 makes keys and values a third larger, so this size stays within Lambda's limit of 6 MB."""
MEMORY_MB = 128
"""Lambda's default. The value is only shown in the context; it is not enforced."""


@dataclass(frozen=True, kw_only=True, eq=False)
class LambdaFunction(Function[Any, Any]):
    """A Sixfold `Function` that runs an AWS Lambda handler, which is in the attribute `code`.

    Calling this object with `(event, context)` runs the Lambda handler directly, in the current process.
    """

    code: Code | HandlerReference
    """The handler, or its location if it is imported only in its own process."""
    function_name: str
    """Name of the function for the handler and AWS's clients. `name` differs if an event source mapping calls it."""
    memory_mb: int = MEMORY_MB
    report_failures: bool = True
    event_source_arn: str = ""
    """The cluster of Amazon MSK that an event source mapping names."""
    may_share_tmp: bool = False
    """See `Configuration`. The `concurrency` of an event source mapping is not the user's choice."""

    @functools.cached_property
    def configuration(self) -> Configuration:
        """The settings for the handler's process. Raises DeclarationError if that process cannot import the handler."""
        code = self.code
        if not isinstance(code, HandlerReference):
            code = find_handler_reference(code, lambda value: type(value) is LambdaFunction and value.code is self.code)
        return Configuration(self.function_name, code, self.timeout_s, self.memory_mb, may_share_tmp=self.may_share_tmp)

    @property
    def module(self) -> str:
        return self.code.module if isinstance(self.code, HandlerReference) else self.code.__module__

    def __call__(self, event: Any, context: Any) -> Any:
        assert not isinstance(self.code, HandlerReference), f"{self.name} can only be called in its own process"
        return self.code(event, context)


@reject_unknown(FunctionDefinitionError)
def lambda_function(
    handler: Code | HandlerReference,
    *,
    topics: str | Sequence[str] = (),
    name: str | None = None,
    batch: Batch = BATCH,
    filter: filters.Pattern | Sequence[filters.Pattern] = (),  # noqa: A002 (Lambda's word for it)
    retry: Retry | None = None,
    start: Start | StartName | datetime.datetime = EARLIEST,
    timeout_s: float = 60.0,
    ordering: Ordering = "partition",
    concurrency: int = 1,
    workers: WorkerCount | None = None,
    report_failures: bool = True,
    memory_mb: int = MEMORY_MB,
) -> LambdaFunction:
    """Creates a function that calls `handler(event, context)` for undecoded records of `topics`::

        orders = lambda_function(handler, topics=["orders"], batch=Batch(size=100))

    Options:

    - `name`: by default `module.handler`, as AWS names handlers.
    - `concurrency`: without bubblewrap, calls share `/tmp`. They then overlap only if this is more than 1.
    - `topics`: without any, the function can only be invoked.
    - `report_failures`: whether the response reports failed records (ReportBatchItemFailures). If not, only an
      exception is a failure, as with an empty FunctionResponseTypes on Lambda.
    - `batch`: after the last failed attempt, the records from the first failed one on go to the dead-letter topic. With
      `Batch(bisect=True)`, the batch is split until the failing record is alone.

    As on AWS, the handler runs in the main thread of its own processes, one call at a time in each, with at most
    `concurrency` processes per worker. They import its module, so it must be defined at the top level. Raises
    FunctionDefinitionError if the options contradict each other.
    """
    if isinstance(handler, HandlerReference):
        module_name = handler.module
        handler_name = handler.attribute
    elif callable(handler) and accepts_arguments(handler, 2):
        module_name = handler.__module__
        handler_name = getattr(handler, "__name__", type(handler).__name__)
    else:
        raise FunctionDefinitionError(f"expected a callable handler(event, context), found {handler!r}")
    function_name = name or f"{module_name.rpartition('.')[2]}.{handler_name}".replace("_", "-")
    function = LambdaFunction(
        name=function_name,
        function_name=function_name,
        code=handler,
        memory_mb=memory_mb,
        report_failures=report_failures,
        may_share_tmp=concurrency != 1,
        handler=_call,
        prepare=_prepare,
        on=(),
        raw_topics=(topics,) if isinstance(topics, str) else tuple(topics),
        batch=batch,
        filter=(filter,) if isinstance(filter, Mapping) else tuple(filter),
        retry=retry or Retry(),
        start=parse_start(start),
        timeout_s=timeout_s,
        ordering=ordering,
        concurrency=concurrency,
        workers=parse_workers(function_name, workers, STATELESS_WORKERS),
        summary=_extract_summary(handler),
    )
    check(function)
    return function


def _extract_summary(handler: Code | HandlerReference) -> str:
    text = handler.summary if isinstance(handler, HandlerReference) else inspect.getdoc(handler)
    return (text or "").partition("\n\n")[0].replace("\n", " ")


async def _get_environments(ctx: BatchContext) -> tuple[LambdaFunction, ExecutionEnvironments]:
    assert isinstance(ctx.function, LambdaFunction)
    return ctx.function, await ctx.process.resources.get(ExecutionEnvironments)


async def _prepare(ctx: BatchContext) -> None:
    """Ensures that a process for the Lambda handler is ready, so that startup does not count toward the time limit."""
    function, environments = await _get_environments(ctx)
    await environments.prepare(function.configuration)


async def _call(records: Sequence[Record], ctx: BatchContext) -> None:
    """Calls the handler with a batch. Raises MalformedResponseError if its response is invalid."""
    function, environments = await _get_environments(ctx)
    event = encode_batch(records, ctx)
    apply_response(await environments.invoke(function.configuration, event, request_id=str(uuid.uuid4())), records, ctx)


def encode_batch(records: Sequence[Record], ctx: BatchContext) -> bytes:
    """Returns Lambda's event for a batch, as JSON."""
    assert isinstance(ctx.function, LambdaFunction)
    servers = format_bootstrap_servers(ctx.process.bus_url)
    return msgspec.json.encode(to_kafka_event(records, servers, ctx.function.event_source_arn))


def apply_response(response: bytes, records: Sequence[Record], ctx: BatchContext) -> None:
    """Fails the records that a handler's response reports. Raises MalformedResponseError if it is invalid."""
    function = ctx.function
    assert isinstance(function, LambdaFunction)
    if not function.report_failures:
        return
    try:
        failed = parse_failures(_parse_response(response), records)
    except MalformedResponseError as error:
        ctx.log.error(
            "invalid response of a Lambda handler; the whole batch has failed",
            action="lambda.malformed_response",
            reason=str(error),
        )
        raise
    assert function.batch is not None
    if function.batch.bisect and len(failed) == len(records) > 1:
        raise failed[0]  # no record succeeded: fail the whole batch, so that it is split to find the failing record
    for index, failure in failed.items():
        ctx.fail(index, failure)


def _parse_response(response: bytes) -> Any:
    try:
        return json.loads(response)
    except ValueError as error:
        raise MalformedResponseError(f"expected JSON, found {_truncate_repr(response)}") from error
