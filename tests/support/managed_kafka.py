"""Real brokers that imitate the rules of managed Kafka for the settings of topics, with `kafka/TopicRules.java`.

- `only NAME…`: no other setting is allowed.
- `values NAME VALUE…`: the setting may have only these values; without a value, it is not allowed.
- `min NAME N`, `max NAME N`: limits of a setting. Its value -1 is unlimited.
- `fixed NAME`: the setting can be set only at creation.
- `replicas N`: each topic has N replicas, which the cluster places.
"""

from __future__ import annotations

import contextlib
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tests.support import brokers

MSK_SERVERLESS = (
    "only cleanup.policy compression.type max.message.bytes message.timestamp.type retention.bytes retention.ms",
    "max max.message.bytes 8388608",
    "fixed cleanup.policy",
)
CONFLUENT_CLOUD = (
    "replicas 3",
    "min segment.bytes 52428800",
    "min segment.ms 600000",
    "values min.cleanable.dirty.ratio",
)
"""Needs three brokers."""
REDPANDA_SERVERLESS = ("min retention.ms 86400000", "values segment.ms")


class ManagedKafka(NamedTuple):
    url: str
    rules_file: Path

    def set_rules(self, *rules: str) -> None:
        """Replaces the rules, from the next request on."""
        self.rules_file.write_text("\n".join(rules))


@contextlib.contextmanager
def run_cluster(broker_count: int = 1, *, settings: str = "") -> Iterator[ManagedKafka]:
    """Runs brokers during the block, at first without rules. `settings` are further lines of their properties."""
    directory = Path(tempfile.mkdtemp(prefix="sixfold-kafka-"))
    plugins = directory / "plugins"
    rules_file = directory / "rules"
    policies = [f"{request}.policy.class.name=TopicRules" for request in ("create.topic", "alter.config")]
    properties = "\n".join([*policies, f"topic.rules.file={rules_file}", settings])
    try:
        rules_file.touch()
        source = brokers.LOCAL.with_name("TopicRules.java")
        # Debian's Java runtime has the compiler's module, but no `javac`.
        subprocess.run(
            [brokers.LOCAL, "tool", "com.sun.tools.javac.Main", "-proc:none", "-d", plugins, source],
            check=True,
            timeout=brokers.START_TIMEOUT_S,
        )
        bootstrap = brokers.start_local(directory, broker_count, settings=properties, plugins=str(plugins))
        yield ManagedKafka(f"kafka://{bootstrap}", rules_file)
    finally:
        brokers.destroy(directory)
