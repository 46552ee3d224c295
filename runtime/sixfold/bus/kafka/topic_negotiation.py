"""Finds settings for topics that a cluster accepts. Managed clusters fix many settings, or limit their values.

A setting is a preference if it has alternatives that lose no record, and a requirement otherwise. Kafka cannot list a
cluster's rules, and each provider words its errors differently. So they are found by requests with `validate_only`.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

from aiokafka import errors as kafka

from sixfold.bus.base import FAILURE_BYTES, Cleanup, TopicRejectedError, TopicSpec
from sixfold.bus.kafka import topic_config
from sixfold.bus.kafka.client import error_codes

REPLICAS = "replication.factor"
"""Stands for the number of replicas, their placement and `min.insync.replicas`. They are given up together: a single
replica is safe only in its zone, and several are safe only with the cluster's `min.insync.replicas`."""
_USUAL_REPLICAS = 3
_TUNING = ("segment.ms", "segment.bytes", "min.cleanable.dirty.ratio", "max.compaction.lag.ms", "delete.retention.ms")
"""They only decide when old records are removed. Restores and backups read a topic's `delete.retention.ms`."""
_DAY_MS = 24 * 3600 * 1000
_LONGER_RETENTIONS = {"retention.ms": (str(_DAY_MS), str(7 * _DAY_MS)), "retention.bytes": ("-1",)}
_REJECTIONS = (
    kafka.InvalidConfigurationError.errno,
    kafka.InvalidRequestError.errno,
    kafka.PolicyViolationError.errno,
)
_REPLICA_REJECTIONS = (kafka.InvalidReplicationFactorError.errno, kafka.InvalidReplicationAssignmentError.errno)


class Result(NamedTuple):
    """Kafka's response for one topic. The error code 0 means success."""

    code: int
    message: str | None

    @property
    def reason(self) -> str:
        return self.message or error_codes.get_class(self.code).__name__


@dataclasses.dataclass
class TopicRequest:
    """The settings with which a topic is to be created or changed."""

    spec: TopicSpec
    settings: dict[str, str]
    alternatives: dict[str, list[str | None]]
    """Further values of each preference, the best first. None leaves the setting as the cluster has it."""
    rejected: set[str] = dataclasses.field(default_factory=set)
    """Names of the preferences that the cluster has rejected."""

    def use_alternative(self, name: str) -> None:
        """Replaces the value of the preference `name` with the next one."""
        self.rejected.add(name)
        if (value := self.alternatives[name].pop(0)) is None:
            del self.settings[name]
        else:
            self.settings[name] = value

    def is_rejected(self, result: Result) -> bool:
        """Whether the cluster's rules have caused `result`, and not permissions, missing brokers or another client."""
        return result.code in _REJECTIONS or (result.code in _REPLICA_REJECTIONS and REPLICAS in self.settings)


Validate = Callable[[Sequence[TopicRequest]], Awaitable[Mapping[str, Result]]]
"""Sends requests with `validate_only`, and returns the results by topic."""


def build_request(
    spec: TopicSpec, settings: Mapping[str, str], current: Mapping[str, str] | None = None
) -> TopicRequest:
    """Returns the request for `settings`, which come from `spec`. `current` has all settings of an existing topic."""
    current = current or {}
    alternatives: dict[str, list[str | None]] = {name: [None] for name in _TUNING if name in settings}
    if REPLICAS in settings and int(settings[REPLICAS]) < _USUAL_REPLICAS:
        alternatives[REPLICAS] = [None]
    for name in _LONGER_RETENTIONS:
        if name in settings and spec.cleanup is Cleanup.COMPACT:  # a retention has no effect then
            alternatives[name] = [None]
        elif name in settings and not spec.is_retention_declared:
            alternatives[name] = _list_longer_retentions(name, settings[name], current.get(name))
    if "max.message.bytes" in settings:
        # A dead-letter topic is larger than its source, and that may be a `by-key` topic, which is larger than its own.
        sizes = [int(settings["max.message.bytes"]) - count * FAILURE_BYTES for count in (1, 2)]
        size_min = int(current.get("max.message.bytes", topic_config.DEFAULT_BATCH_BYTES_MAX))
        alternatives["max.message.bytes"] = [*(str(size) for size in sizes if size >= size_min), None]
    return TopicRequest(spec, dict(settings), alternatives)


def _list_longer_retentions(name: str, preferred: str, current: str | None) -> list[str | None]:
    """The cluster's default is no alternative, because it may be shorter."""
    longer = [value for value in _LONGER_RETENTIONS[name] if _parse_limit(value) > _parse_limit(preferred)]
    if current is None or _parse_limit(current) < _parse_limit(preferred):
        return [*longer]
    return [*(value for value in longer if _parse_limit(value) < _parse_limit(current)), None]


def _parse_limit(value: str) -> float:
    return math.inf if int(value) < 0 else int(value)


async def negotiate(requests: Sequence[TopicRequest], validate: Validate) -> None:
    """Replaces the preferences in `requests` that the cluster rejects. Changes nothing on the cluster.

    Raises TopicRejectedError if it rejects a requirement. Other errors of a topic are left to the real request.
    """
    pending = list(requests)
    while pending:
        results = await validate(pending)
        pending = [request for request in pending if request.is_rejected(results[request.spec.name])]
        if not pending:
            return
        first = pending[0]
        name = await _find_rejected_preference(first, results[first.spec.name], validate)
        if name is None:
            del pending[0]
            continue
        # One topic stands for all with this value, because clusters limit the rate of these requests.
        value = first.settings[name]
        for request in pending:
            if request.alternatives.get(name) and request.settings[name] == value:
                request.use_alternative(name)


async def _find_rejected_preference(request: TopicRequest, result: Result, validate: Validate) -> str | None:
    """Omits one more preference at a time until the cluster accepts the rest, and returns the name of the last one.

    Returns None after an unrelated error, for example if another process has created the topic meanwhile.
    """
    probe = dataclasses.replace(request, settings=dict(request.settings))
    for name in (name for name, values in request.alternatives.items() if values):
        del probe.settings[name]
        result = (await validate([probe]))[request.spec.name]
        if not probe.is_rejected(result):
            return None if result.code else name
    required = [f"{request.spec.partitions} partitions", *(f"{name}={value}" for name, value in probe.settings.items())]
    raise TopicRejectedError(
        f"the cluster rejects topic {request.spec.name!r}: {result.reason}. The topic needs {', '.join(required)}; "
        "change its declaration, or ask the cluster's administrator to allow that. If you have declared no retention "
        "and accept a shorter one, create the topic yourself"
    )
