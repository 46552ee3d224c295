"""Topics of Lambda's API."""

from __future__ import annotations

from sixfold.bus.base import Cleanup, TopicSpec

ASYNC_BYTES_MAX = 1024 * 1024
"""Maximum payload of an asynchronous invocation, which is also AWS's limit."""

INVOCATIONS = TopicSpec(name="lambda.invocations", record_bytes_max=ASYNC_BYTES_MAX + 64 * 1024)
"""Allows the largest payload with a client context (up to 3,583 bytes) and our headers."""

MAPPINGS = TopicSpec(name="lambda.mappings", partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None)
"""One partition, so that all readers see the changes in the same order."""

TOPICS = (INVOCATIONS, MAPPINGS)
