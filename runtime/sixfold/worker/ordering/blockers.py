"""Names the keys that events wait behind, for the log, `sixfold status` and the dashboard."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import timedelta

import structlog

from sixfold.bus.base import TopicPartition, TopicSpec
from sixfold.machine.clock import Clock
from sixfold.telemetry.metrics import BLOCKERS_MAX, Counters
from sixfold.worker.control.topic_monitor import TopicMonitor
from sixfold.worker.ordering.queues import WaitingKey
from sixfold.worker.partition import record_bytes
from sixfold_events.types.system import Blocker

WAIT_S = 10.0
KEY_BYTES_MAX = 80
LOG_INTERVAL_S = 600.0


class BlockerMonitor:
    """Compares successive snapshots of a worker's waiting keys, and reports those that wait for `WAIT_S`."""

    def __init__(self, counters: Counters, clock: Clock, topic_monitor: TopicMonitor) -> None:
        self._counters = counters
        self._clock = clock
        self._topic_monitor = topic_monitor
        self._since_s: dict[tuple[TopicPartition, bytes | int | None], float] = {}  # by key, and also by offset
        self._logged_s: dict[tuple[str, bool], float] = {}

    def update(self, keys: Sequence[WaitingKey], read_offsets: Mapping[TopicPartition, int]) -> None:
        """Sets the counters' blockers and parked keys. `read_offsets` has the next offset to read in each partition."""
        now_s = self._clock.monotonic()
        previous_s, self._since_s = self._since_s, {}
        blockers = []
        for key in keys:
            record = key.record
            tp = TopicPartition(record.topic, record.partition)
            key_since_s = self._since_s[tp, record.key] = previous_s.get((tp, record.key), now_s)
            record_since_s = self._since_s[tp, record.offset] = previous_s.get((tp, record.offset), now_s)
            seen_s = now_s - (record_since_s if record.key is None else key_since_s)
            age_s = self._clock.now() - record.timestamp_ms / 1000 if record.timestamp_ms >= 0 else 0.0
            age_s = max(age_s, now_s - record_since_s)
            if key.is_parked or min(seen_s, age_s) >= WAIT_S:  # a busy key that keeps up has young records
                later_bytes = (read_offsets.get(tp, 0) - record.offset) * record_bytes(record)  # an estimate
                blockers.append(_build_blocker(key, int(age_s), later_bytes, self._topic_monitor.specs.get(tp.topic)))
        self._counters.blockers = sorted(blockers, reverse=True)[:BLOCKERS_MAX]
        self._counters.parked_keys = sum(blocker.is_parked for blocker in blockers)
        self._counters.parked_age_s = max((blocker.age_s for blocker in blockers if blocker.is_parked), default=0)
        self._topic_monitor.watched_sources = {key.record.topic for key in keys} if blockers else set()

    def add_crowded(self, partition: TopicPartition, keys_max: int) -> None:
        """Adds a partition that is paused because more keys are at their limits than it can park. Call `update` first."""
        name = f"{partition.topic}:{partition.partition}"
        text = (
            f"all keys of {name} wait, because more of them are behind than it can park ({keys_max}); if their calls "
            "fail, fix the cause, and otherwise raise the limits in per_key=. More partitions prevent it: docs/guides/rate-limits.md#too-many-keys-are-behind"
        )
        crowded = Blocker(holds_all_keys=True, age_s=self._counters.parked_age_s, name=name, description=text)
        self._counters.blockers = sorted([crowded, *self._counters.blockers], reverse=True)[:BLOCKERS_MAX]

    def log(self) -> None:
        """Logs each of the counters' blockers that is new, has come near deletion, or was logged long ago."""
        now_s = self._clock.monotonic()
        self._logged_s = {entry: at_s for entry, at_s in self._logged_s.items() if now_s - at_s < LOG_INTERVAL_S}
        for blocker in self._counters.blockers:
            if (blocker.name, blocker.is_near_deletion) not in self._logged_s:
                self._logged_s[blocker.name, blocker.is_near_deletion] = now_s
                action = "blocked.retention" if blocker.is_near_deletion else "blocked"
                structlog.get_logger().warning(blocker.description, action=action, function=self._counters.function)


def format_key(key: bytes) -> str:
    return key[:KEY_BYTES_MAX].decode(errors="backslashreplace")


def _build_blocker(key: WaitingKey, age_s: int, later_bytes: int, spec: TopicSpec | None) -> Blocker:
    record = key.record
    name = format_key(record.key or b"")
    subject = "one record" if record.key is None else f"the key {name!r}"
    position = f"{'parked at' if key.is_parked else 'at'} {record.topic}:{record.partition}:{record.offset}"
    text = f"events wait behind {subject} ({position}, age {timedelta(seconds=age_s)})"
    limits = (spec.retention_ms, spec.retention_bytes) if spec and spec.has_retention else (None, None)
    usages = (age_s * 1000, later_bytes)
    is_near = any(limit is not None and used >= limit / 2 for used, limit in zip(usages, limits, strict=True))
    if is_near:
        text += "; they have used half of the topic's retention, and will be deleted: fix the cause, or increase it"
    return Blocker(is_near_deletion=is_near, is_parked=key.is_parked, age_s=age_s, name=name, description=text)
