"""`Topology`: which functions of an application write the input of which others. It does no I/O.

A function with `ordering="time"` waits for the functions before it, and they pass the origins of their events on. All
processes of an application must agree on this, so each builds its topology from all functions, also if it runs only one.

An edge leads from a function that emits an event type to each function that consumes it. A function cannot wait for its
own results, so the edges inside a cycle are ignored. An event on such an edge counts as published from outside, and gets
a new origin. Edges into and out of a cycle remain. In `a -> b <-> c -> d`, the function `d` awaits `c`, but neither `b`
nor `a`: what `b` sends to `c` is new input. The edge from `NAME.key-by` to NAME always remains: a cycle through both is
broken at the edges that enter `NAME.key-by`.
"""

from __future__ import annotations

import graphlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

from sixfold import errors
from sixfold.bus import own_events
from sixfold.declaration import key_by, topic_patterns
from sixfold.declaration.functions import AnyFunction, FunctionDefinitionError
from sixfold_events import Event
from sixfold_events.classes import models
from sixfold_events.classes.event import Key
from sixfold_events.types.system import ScheduleFired

_Writers = dict[str, frozenset[str]]
"""Names of the functions that write one function's input, by topic or pattern."""


class MissingOrderingError(FunctionDefinitionError, errors.DeclarationError):
    """The state of a function would depend on a lag, and it does not say whether that is intended."""


class KeyDependency(NamedTuple):
    """A function that reads the outputs of a writer, and the function with state that relies on their order."""

    reader: AnyFunction
    state_owner: str


class Topology:
    """The graph of an application's functions. Its methods take a function's name; an unknown name has no edges."""

    def __init__(self, functions: Iterable[AnyFunction] = ()) -> None:
        self.functions: Mapping[str, AnyFunction] = {function.name: function for function in key_by.expand(functions)}
        """All functions of the application, by name."""
        writers = {name: _find_writers(reader, self.functions.values()) for name, reader in self.functions.items()}
        self._writers = _remove_cycles(writers)
        for function in self.functions.values():
            if isinstance(function, key_by.KeyByFunction) and function.target.name in self.functions:
                target = function.target
                self._writers[target.name][target.by_key_topic] = frozenset([function.name])
        predecessors = _list_predecessors(self._writers)
        order = tuple(graphlib.TopologicalSorter(predecessors).static_order())
        self._upstream: dict[str, tuple[AnyFunction, ...]] = {}
        for name in filter(self._is_time_ordered, self.functions):
            awaited = _find_ancestors(name, predecessors, is_last=self._is_time_ordered)
            self._upstream[name] = tuple(self.functions[other] for other in order if other in awaited)
        self._awaited = {function.name for upstream in self._upstream.values() for function in upstream}
        for name, upstream in self._upstream.items():
            _check_upstream(name, upstream)
        self._races: dict[str, str] = {}
        """By function: why the events of a key can arrive in another order than their causes; else empty."""
        self.same_key_readers: dict[str, list[KeyDependency]] = {}
        """By writer: the functions with state whose order holds only if an output has the key of its cause."""
        for name in order:
            function = self.functions[name]
            self._races[name] = self._find_race(function)
            if function.tables and function.has_default_ordering:
                if self._races[name]:
                    raise self.missing_ordering_error(name, self._races[name])
                self._add_same_key_reader(name, function)

    def missing_ordering_error(self, name: str, reason: str) -> MissingOrderingError:
        cure = _advise_time_order(self.functions[name])
        return MissingOrderingError(
            f"{name} has state and no ordering=, but {reason}. After a backlog, {name} would get its events in another "
            f"order than in live traffic. {cure} to get them in the order of their causes, which delays them by a "
            'second. Set ordering="partition" if the order of arrival gives the right result'
        )

    def _list_unawaited_writers(self, function: AnyFunction) -> list[AnyFunction]:
        """The events of Sixfold's services count as outside events, because an application runs with or without them."""
        if function.ordering == "time":
            return []
        service_topics = own_events.list_topics(function.on)
        writers = (names for topic, names in self._writers[function.name].items() if topic not in service_topics)
        return [self.functions[name] for name in sorted(set().union(*writers))]

    def _find_race(self, function: AnyFunction) -> str:
        """Returns the value of `_races` for `function`. Those of its writers must be known."""
        writers = self._list_unawaited_writers(function)
        if not writers:
            return ""
        writer, *other_writers = writers
        inputs = [cls.__event__ for cls in function.on if cls is not ScheduleFired]
        written = {cls for output in writer.emits for cls in function.find_consumed(output.__event__.topic, output)}
        other_types = set(function.on) - written - {ScheduleFired}
        if other_writers or other_types or len({item.topic for item in inputs}) > 1:
            return f"{function.name} merges events that {writer.name} emits with other events"
        if writer.extension is not None:
            return ""
        if writer.uses_retry_topic:
            return f'{writer.name} retries through a topic (it needs Retry(mode="in_place") to keep any order)'
        if writer.ordering == "none":
            return f'{writer.name} has ordering="none"'
        if writer.overlaps_calls:
            return f"{writer.name} handles several events of a key at once"
        if all(_is_other_field(writer, cls, item.key) for cls in writer.on for item in inputs) and writer.on and inputs:
            return describe_new_key(writer.name)
        return "" if writer.tables else self._races[writer.name]  # with tables, it is checked itself

    def _add_same_key_reader(self, name: str, function: AnyFunction) -> None:
        """Notes that the state of the function `name` relies on the order of the input of `function`."""
        for writer in self._list_unawaited_writers(function):
            if writer.extension is not None:
                continue  # the events of a workflow follow its own waits, not the order of its input
            self.same_key_readers.setdefault(writer.name, []).append(KeyDependency(function, name))
            if not writer.tables:
                self._add_same_key_reader(name, writer)

    def get_upstream(self, name: str) -> tuple[AnyFunction, ...]:
        """Returns the functions that a time-ordered function must await, each after those that write its input.

        The walk includes other time-ordered functions, but ends at them. An ordinary function awaits nothing.
        """
        return self._upstream.get(name, ())

    def get_writers(self, name: str, topic: str) -> frozenset[str]:
        """Returns the names of the functions whose origins the function `name` accepts on `topic`.

        The result is empty for a topic that only outsiders write, and for the retry and schedule topics.
        """
        writers = self._writers.get(name, {})
        return frozenset().union(*(writers[pattern] for pattern in writers if topic_patterns.is_match(topic, pattern)))

    def list_lagging_topics(self, function: AnyFunction) -> tuple[str, ...]:
        """Returns the inputs of `function`, if one can wait in a backlog while it handles newer outside events."""
        has_writers = any(self._writers.get(function.name, {}).values())
        has_mixed_lags = function.ordering != "time" and (has_writers or len(function.topics) > 1)
        return (*function.topics, function.retry_topic) if has_mixed_lags else ()

    def list_consumers(self, topic: str) -> list[str]:
        """Returns the names of the functions that name `topic` as an input."""
        return [name for name, function in self.functions.items() if topic in function.topics]

    def forwards_origin(self, name: str) -> bool:
        """Whether a time-ordered function awaits the function `name`, directly or through ordinary functions."""
        return name in self._awaited

    def _is_time_ordered(self, name: str) -> bool:
        return self.functions[name].ordering == "time"


def describe_new_key(writer: str) -> str:
    """Returns a reason for `Topology.missing_ordering_error`."""
    return f"{writer} emits its events under another key than it reads them"


def check_clock_use(function: AnyFunction, use: str, risk: str) -> None:
    """Raises MissingOrderingError unless `function` has chosen the time that its expiring rows and named timers follow."""
    if function.has_default_ordering and function.ordering != "time":
        raise MissingOrderingError(
            f"{function.name} {use} and has no ordering=. After a backlog, {risk}. {_advise_time_order(function)} to "
            'follow the times of the events, which delays them by a second. Set ordering="partition" if the clock at '
            "the handling gives the right result, as for a cache"
        )


def check_timer_delivery(function: AnyFunction) -> None:
    """Raises DeclarationError unless `function`, which uses named timers, skips duplicates or has chosen not to."""
    if function.has_default_delivery and not function.skips_duplicates:
        raise errors.DeclarationError(
            f"{function.name} uses named timers and has no delivery=. A duplicate of an event would set a timer again "
            'that a later event has cancelled or replaced. Set delivery="effectively-once" to skip duplicates, or '
            'delivery="at-least-once" if such a timer does no harm'
        )


def _advise_time_order(function: AnyFunction) -> str:
    return 'Set ordering="time"' if function.batch is None else 'Replace batch= by ordering="time"'


def _is_other_field(function: AnyFunction, cls: type[Event], field: Key | None) -> bool:
    """Whether `cls` has `field`, and `function` is known to read it by another key."""
    key = function.key_by.get(cls, cls.__event__.key)
    return key not in (None, field) and field is not None and field in models.list_field_names(cls)


def _check_upstream(name: str, upstream: Iterable[AnyFunction]) -> None:
    """Raises FunctionDefinitionError for a function whose origins a crash would change; see `SerialOrigins`."""
    for function in upstream:
        if function.tables and function.ordering == "key":
            raise FunctionDefinitionError(
                f'{function.name} has tables and ordering="key", so a crash would change the order of its events for '
                f'{name}, which has ordering="time"; give {function.name} ordering="partition" or "time"'
            )


def _find_writers(reader: AnyFunction, functions: Iterable[AnyFunction]) -> _Writers:
    writers: dict[str, set[str]] = defaultdict(set)
    for writer in functions:
        for topic in _list_shared_topics(writer, reader):
            writers[topic].add(writer.name)
    return {topic: frozenset(names) for topic, names in writers.items()}


def _list_shared_topics(writer: AnyFunction, reader: AnyFunction) -> Iterator[str]:
    """Yields the topics and patterns on which `reader` takes events of `writer`."""
    if isinstance(writer, key_by.KeyByFunction) and writer.target.name == reader.name:
        yield reader.by_key_topic
    for cls in writer.emits:
        topic = cls.__event__.topic
        if topic in (reader.retry_topic, ScheduleFired.__event__.topic):
            continue
        is_consumed = any(consumed not in reader.key_by for consumed in reader.find_consumed(topic, cls))
        if is_consumed or topic_patterns.select(reader.raw_topics, topic):
            yield topic


def _remove_cycles(writers: Mapping[str, _Writers]) -> dict[str, _Writers]:
    """Returns `writers` without each writer that also depends on its reader."""
    predecessors = _list_predecessors(writers)
    ancestors = {name: _find_ancestors(name, predecessors, is_last=lambda _: False) for name in writers}
    acyclic = {}
    for reader, by_topic in writers.items():
        descendants = {name for name in writers if reader in ancestors[name]}
        acyclic[reader] = {topic: names - descendants for topic, names in by_topic.items()}
    return acyclic


def _list_predecessors(writers: Mapping[str, _Writers]) -> dict[str, list[str]]:
    """Returns the writers of each function. They are sorted, so that all processes compute the same order."""
    return {reader: sorted(set().union(*writers[reader].values())) for reader in sorted(writers)}


def _find_ancestors(name: str, predecessors: Mapping[str, list[str]], *, is_last: Callable[[str], bool]) -> set[str]:
    """Returns the functions from which a path leads to `name`. The walk goes no further where `is_last` is true."""
    ancestors: set[str] = set()
    pending = list(predecessors[name])
    while pending:
        ancestor = pending.pop()
        if ancestor not in ancestors:
            ancestors.add(ancestor)
            if not is_last(ancestor):
                pending += predecessors[ancestor]
    return ancestors
