"""Settings of the IAM topics that differ from the defaults."""

from __future__ import annotations

from sixfold.bus.base import Cleanup, TopicSpec

TOKEN_RETENTION_MS = 26 * 3600 * 1000
"""How long the ids of used web identity tokens are stored: longer than the maximum lifetime of a token (24 hours) plus
the allowed clock difference."""

# One partition, because the audit entries form a single chain.
CALLS = TopicSpec(name="iam.calls", partitions=1)

TOPICS = (
    # One partition, so that all readers see the changes in the same order.
    TopicSpec(name="iam.directory", partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None),
    # One partition: if two calls use the same token, the first record counts for all gateways. Not compacted, because
    # compaction would keep the last one.
    TopicSpec(name="identity.tokens", partitions=1, retention_ms=TOKEN_RETENTION_MS),
    CALLS,
)
