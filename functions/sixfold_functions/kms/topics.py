"""Settings of the KMS topics that differ from the defaults."""

from __future__ import annotations

from sixfold.bus.base import Cleanup, TopicSpec

REQUEST_PARTITIONS = 3
"""Number of partitions of `kms.requests`. Each has its own chain of audit entries, and stores the ids of its handled
requests."""
HOUR_MS = 3600 * 1000

TOPICS = (
    # Requests and replies are only needed for minutes. Neither contains a secret in plain text.
    TopicSpec(name="kms.requests", partitions=REQUEST_PARTITIONS, retention_ms=HOUR_MS),
    TopicSpec(name="kms.replies", partitions=REQUEST_PARTITIONS, retention_ms=HOUR_MS),
    # Calls that the gateway handled, until `kms.record-uses` adds them to the audit trail.
    TopicSpec(name="kms.calls", partitions=1),
    # One partition, so that all readers see the changes in the same order.
    TopicSpec(name="kms.keys", partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None),
    # Never deleted by age. The function `kms.archive` deletes records after it has archived them.
    TopicSpec(name="kms.audit", partitions=1, retention_ms=None),
    TopicSpec(name="kms.audit.checkpoints", partitions=1, retention_ms=None),
    TopicSpec(name="kms.audit.archive", partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None),
)
