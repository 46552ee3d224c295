"""Settings of the pipeline topics that differ from the defaults."""

from __future__ import annotations

from sixfold.bus.base import Cleanup, TopicSpec
from sixfold_events.types.pipeline import TOPIC

TOPICS = (
    # One year, the same as CodePipeline. The command line reads the history of executions from this topic.
    TopicSpec(name=TOPIC, retention_ms=365 * 24 * 3600 * 1000),
    # Pipelines read the tags of deployment groups there, also where `deploy`, which owns it, does not run.
    TopicSpec(name="deploy.catalog", partitions=1, cleanup=Cleanup.COMPACT, retention_ms=None),
)
