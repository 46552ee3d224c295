"""`key_by=`: brings events to the partition of another key, as a repartition topic does in Kafka Streams.

A function NAME with `key_by=` gets a companion without state, `NAME.key-by`, which runs in the same process. It copies
the records of the named types to the topic `NAME.by-key`, and NAME reads them there. A copy has the value and the
headers of its original, so it is the same event, and encrypted fields stay encrypted. Its timestamp is the time of
writing. `worker/key_by_processor.py` has the loop.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from sixfold import errors, origin
from sixfold.bus import binding
from sixfold.bus.base import Header, NewRecord, Record
from sixfold.bus.partitioner import NULL_KEY_PARTITION, select_partition
from sixfold.declaration.functions import AnyFunction, Broadcast, Function, FunctionDefinitionError, Retry
from sixfold_events import Event, Tombstone, cloudevents
from sixfold_events.event import get_key

SUFFIX = ".key-by"


@dataclass(frozen=True, kw_only=True, eq=False)
class KeyByFunction(Function[Any, Any]):
    """The function `NAME.key-by`, which copies records for the function NAME."""

    target: AnyFunction
    """The function that declares `key_by=`."""

    @property
    def output_topics(self) -> tuple[str, ...]:
        return (self.target.by_key_topic,)

    @property
    def skips_duplicates(self) -> bool:
        """A copy keeps its id, so the target skips them."""
        return False


def expand(functions: Iterable[AnyFunction]) -> tuple[AnyFunction, ...]:
    """Returns `functions` with the `NAME.key-by` of each that has `key_by=`, unless it is already among them.

    Raises FunctionDefinitionError if another function has that name.
    """
    expanded = list(functions)
    by_name = {function.name: function for function in expanded}
    for target in [function for function in expanded if function.key_by]:
        companion = _create_companion(target)
        existing = by_name.setdefault(companion.name, companion)
        if existing is companion:
            expanded.append(companion)
        elif not isinstance(existing, KeyByFunction):
            raise FunctionDefinitionError(
                f"{target.name}: key_by= needs the name {companion.name}, but a function has it; rename that with name="
            )
    return tuple(expanded)


def _create_companion(target: AnyFunction) -> KeyByFunction:
    return KeyByFunction(
        name=target.name + SUFFIX,
        handler=_reject_call,
        target=target,
        workers=target.workers,
        on=tuple(target.key_by),
        # These options refer to the original record, whose topic, key and timestamp the copy does not have.
        filter=target.filter,
        start=target.start,
        retry=Retry(age_max_s=target.retry.age_max_s),
        tombstones=target.tombstones,
        on_failure=target.on_failure,
        # No table may count a copy twice, not even one that a later version adds. The id would reveal a second copy
        # only for `dedupe_s`, and not with each delivery.
        delivery="exactly-once",
        summary=f"Copies events to {target.by_key_topic}, under the keys that {target.name} needs.",
    )


async def _reject_call(event: object, ctx: object) -> None:
    raise errors.PermanentError("NAME.key-by only copies records and has no handler; call the function NAME instead")


def copy_record(
    target: AnyFunction, record: Record, event: Event | Tombstone, *, partitions: int, now_ms: int
) -> list[NewRecord]:
    """Returns the copies of `record` for the topic `NAME.by-key` of `target`, which has `partitions` partitions.

    `event` is the decoded record. Raises PermanentError for a tombstone whose new key is unknown.
    """
    cls = event.type if isinstance(event, Tombstone) else type(event)
    field = target.key_by[cls]
    if isinstance(field, Broadcast):
        key = record.key
        numbers = list(range(partitions))
    else:
        if isinstance(event, Tombstone) and field != cls.__event__.key:
            raise errors.PermanentError(
                f"{target.name}: expected a {cls.__name__} with the field {field!r} of key_by=, found a tombstone, "
                "which has no fields; publish deletions as events, or remove tombstones=True"
            )
        key = get_key(event, field)
        numbers = [NULL_KEY_PARTITION if key is None else select_partition(key, partitions)]
    headers = _copy_headers(record, cls)
    return [NewRecord(target.by_key_topic, record.value, key, headers, number, now_ms) for number in numbers]


def _copy_headers(record: Record, cls: type[Event]) -> list[Header]:
    """Returns the headers for a copy. Adds the type and the id, if only the record's topic and position tell them."""
    by_name = dict(record.headers)
    added = {}
    if not by_name.get("ce_type"):
        added["ce_type"] = cls.__event__.type.encode()
    if not by_name.get("ce_id") and cloudevents.get_identity(record.headers, record.value) is None:
        added["ce_id"] = binding.format_position_id(record).encode()
    replaced = {origin.HEADER, binding.HEADER, *added}
    headers = [header for header in record.headers if header[0] not in replaced]
    headers += added.items()
    return headers


def is_broadcast(function: AnyFunction, record: Record) -> bool:
    """Whether `record` is one of the copies that each partition of `function` gets."""
    if not function.broadcast_types or record.topic != function.by_key_topic:
        return False
    event_type = dict(record.headers).get("ce_type")
    return event_type in function.broadcast_types
