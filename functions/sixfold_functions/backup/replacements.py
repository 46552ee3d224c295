"""Replaces topics of an export with topics that have one record. An import pauses functions in that way."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping

from sixfold.bus import export_batches, export_format
from sixfold.bus.base import NewRecord, TopicSpec


def derive_topic_id(topic: str) -> str:
    """Returns an id for a topic that has none in the export."""
    return hashlib.blake2s(topic.encode(), digest_size=16).hexdigest()


def build_page(spec: TopicSpec, record: NewRecord, now_ms: int) -> export_format.Page:
    """Returns a page that adds the topic `spec` with `record`. The topic must have one partition."""
    topic_id = derive_topic_id(spec.name)
    batch = export_batches.build_batch(topic_id, 0, 0, [(record.key, record.value, now_ms, [])])
    return export_format.Page(topics=[export_format.Topic(topic_id, spec, (0,))], batches=[batch])


class ExportIndex:
    """Collects the topics and groups of an export, and the last value of each topic whose name has a given suffix."""

    def __init__(self, suffix: str) -> None:
        self.groups: set[str] = set()
        self._suffix = suffix
        self._names: dict[str, str] = {}
        """The names of the topics, by their ids."""
        self._last_values: dict[str, bytes | None] = {}

    def add(self, page: export_format.Page) -> None:
        """Applies the next page of the export."""
        if page.topic_ids is not None:
            self._names = {topic_id: self._names[topic_id] for topic_id in page.topic_ids if topic_id in self._names}
        self._names.update({topic.id: topic.spec.name for topic in page.topics})
        self.groups.update(commit.group for commit in page.commits)
        for batch in page.batches:
            name = self._names.get(batch.topic_id, "")
            if name.endswith(self._suffix):
                for record in export_batches.decode_records(batch, name):
                    self._last_values[batch.topic_id] = record.value

    @property
    def last_values(self) -> dict[str, bytes | None]:
        """All topics by name, each with its last value. That is None if it is empty or has another suffix."""
        return {name: self._last_values.get(topic_id) for topic_id, name in self._names.items()}

    def build_pages(self, replacements: Mapping[TopicSpec, NewRecord], now_ms: int) -> Iterator[export_format.Page]:
        """Yields pages that follow the export. The topics of `replacements` then come first, with only that record."""
        for spec, record in replacements.items():
            yield build_page(spec, record, now_ms)

        replaced_names = {spec.name for spec in replacements}
        new_ids = [derive_topic_id(spec.name) for spec in replacements]
        kept_ids = [topic_id for topic_id, name in self._names.items() if name not in replaced_names]
        yield export_format.Page(topic_ids=[*new_ids, *kept_ids])
