"""Adds the newest KMS keys to a restore, even if the system is restored to an earlier time. Does no I/O.

All KMS keys are encrypted with domain keys. These are in the root key file, of which the backup has only one copy. The
restored system will replace the domain keys. A KMS key that is missing in the restored system would become unreadable
at that point, also for every later restore.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from sixfold.bus import export_format
from sixfold_events.types.kms import KeyChanged
from sixfold_functions.backup.archive import BusPage, Change

TOPIC = KeyChanged.__event__.topic
RECENT = "kms.serve", "state"
"""The group and table with recent key changes. KMS applies them after the topic, so old rows would undo later keys."""
_RECENT_CHANGELOG = f"{'.'.join(RECENT)}.changelog"


class LaterKeys:
    """Collects changes to KMS keys that are newer than the time being restored, so that they are restored too."""

    def __init__(self, *, replaces: bool) -> None:
        self.replaces = replaces
        """Whether the records come from another generation, which has all keys. If not, they continue the topic."""
        self.batches: list[export_format.Batch] = []
        self._topic: export_format.Topic | None = None

    def find_topic(self, earlier: Iterable[Change]) -> None:
        """Finds and remembers the topic that holds the changes to KMS keys.

        `earlier` has the changes to search: those between the last full backup and the time that is being restored.
        """
        candidates = (_find_topic(TOPIC, change.page) for change in earlier if isinstance(change, BusPage))
        self._topic = next(filter(None, candidates), None)

    def read(self, later: Iterable[Change]) -> None:
        """Collects the changes of KMS keys that the backup recorded after the time to which the system is restored.

        `later` has all changes after that time. If reading fails, the key changes collected so far are kept.
        """
        for page in (change.page for change in later if isinstance(change, BusPage)):
            self._topic = _find_topic(TOPIC, page) or self._topic
            self.batches += [batch for batch in page.batches if self._topic and batch.topic_id == self._topic.id]

    def append_to(self, restored: Iterable[Change]) -> Iterator[Change]:
        """Yields the changes in `restored`, then the KMS key changes that were backed up after the restored time."""
        if self._topic is None or not self.batches:
            yield from restored
            return
        restored_topic: export_format.Topic | None = None
        dropped_topic_ids: set[str] = set()
        for change in restored:
            if not isinstance(change, BusPage):
                yield change
                continue
            page = change.page
            restored_topic = _find_topic(TOPIC, page) or restored_topic
            if restored_topic and self.replaces:
                dropped_topic_ids.add(restored_topic.id)
            batches = [batch for batch in page.batches if batch.topic_id not in dropped_topic_ids]
            rows = [row for row in page.rows if (row.group, row.table) != RECENT]
            yield BusPage(msgspec.structs.replace(page, batches=batches, rows=rows))
        topic_id = restored_topic.id if restored_topic else "0" * 32
        later = [batch for batch in self.batches if batch.topic_id == self._topic.id]
        yield BusPage(
            export_format.Page(
                topics=[] if restored_topic else [msgspec.structs.replace(self._topic, id=topic_id)],
                batches=[msgspec.structs.replace(batch, topic_id=topic_id) for batch in later],
                emptied_changelogs=[_RECENT_CHANGELOG],
            )
        )


def _find_topic(name: str, page: export_format.Page) -> export_format.Topic | None:
    return next((topic for topic in page.topics if topic.spec.name == name), None)
