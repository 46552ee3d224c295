"""Finds dead letters that no id or key links to a trace, such as a signal that could not be decoded."""

from __future__ import annotations

import re
from collections.abc import Collection

from sixfold.bus.base import Record
from sixfold.operations.search import tree
from sixfold.operations.search.scan import Gap
from sixfold.operations.search.tree import Node
from sixfold.worker.failures import dead_letters
from sixfold.worker.failures.handled_letters import HandledLetters, Mark
from sixfold.workflows.inbox import ROUTER_SUFFIX
from sixfold_events import DecodeError

_MATCHES_MAX = 20
"""Inferred dead letters of one function in a trace."""


class LetterSearch:
    """Searches the values of one function's unhandled dead letters for `words`."""

    def __init__(self, function: str, handled: HandledLetters, words: Collection[str]) -> None:
        self.nodes: list[Node] = []
        self._function = function
        self._handled = handled
        choices = b"|".join(re.escape(word.encode(errors="replace")) for word in sorted(words))
        self._pattern = re.compile(rb"(?<![0-9A-Za-z])(?:%b)(?![0-9A-Za-z])" % choices)
        self._unshown = 0

    def add(self, record: Record) -> None:
        """Examines a record of the dead-letter topic that is not in the trace."""
        letter = dead_letters.parse_dead_letter(record)
        if letter.function != self._function or Mark.from_record(record) in self._handled:
            return
        match = self._pattern.search(letter.value or b"")
        if match and len(self.nodes) < _MATCHES_MAX:
            node = tree.to_node(record)
            node.parent_id = ""
            source = f"{letter.topic}:{letter.partition}:{letter.offset}"
            node.detail += f"; inferred: the value of {source} contains {match[0].decode()!r}"
            self.nodes.append(node)
        elif match or letter.missing:
            self._unshown += 1
        elif letter.error_type.startswith(DecodeError.__module__) or self._function.endswith(ROUTER_SUFFIX):
            # A binary format can hide the word.
            self._unshown += not "".join((letter.value or b"").decode(errors="surrogateescape").split()).isprintable()

    def list_gaps(self) -> list[Gap]:
        """Names the letters that may belong to the trace too."""
        message = (
            f"unhandled dead letters of {self._function} that may belong here: {self._unshown:,}; "
            f"see `sixfold dlq list {self._function}`"
        )
        return [Gap("undecodable", message)] if self._unshown else []
