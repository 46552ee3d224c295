"""`Topology` against a model that enumerates paths."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator

from sixfold import ALL, Context, Event, function
from sixfold.declaration.functions import AnyFunction, Function
from sixfold.declaration.topology import Topology


class Opened(Event, topic="graph.accounts"):
    pass


class Closed(Event, topic="graph.accounts"):
    pass


class Paid(Event, topic="graph.payments"):
    pass


class Sent(Event, topic="graph.parcels"):
    pass


class Rated(Event, topic="other.ratings"):
    pass


class Billed(Event, topic="other.bills"):
    pass


TYPES = (Opened, Closed, Paid, Sent, Rated, Billed)
TOPICS = sorted({cls.__event__.topic for cls in TYPES})
Edge = tuple[str, str]


async def ignore(event: Event, ctx: Context) -> None:
    pass


def generate_function(rng: random.Random, name: str) -> AnyFunction:
    emits = tuple(rng.sample(TYPES, rng.choice([0, 1, 1, 1, 2])))
    if rng.random() < 0.1:
        return Function(name=name, handler=ignore, on=(), raw_topics=(rng.choice(TOPICS),), emits=emits)
    return function(
        name=name,
        on=[*rng.sample(TYPES, rng.choice([1, 1, 2])), *(["graph.*"] if rng.random() < 0.1 else [])],
        emits=emits,
        ordering="time" if rng.random() < 0.4 else "partition",
    )(ignore)


def is_taken(reader: AnyFunction, cls: type[Event]) -> bool:
    return cls in reader.on or cls.__event__.topic in reader.raw_topics


def list_paths(edges: set[Edge], path: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
    """Yields `path` and all its continuations that visit no function twice."""
    yield path
    for writer, reader in edges:
        if writer == path[-1] and reader not in path:
            yield from list_paths(edges, (*path, reader))


def test_topology_equals_model() -> None:
    for seed in range(400):
        rng = random.Random(seed)
        functions = {name: generate_function(rng, name) for name in "abcdef"[: rng.randint(1, 6)]}
        topology = Topology(rng.sample(list(functions.values()), len(functions)))
        pairs = itertools.product(functions.values(), repeat=2)
        links = {(w.name, r.name, cls.__event__.topic) for w, r in pairs for cls in w.emits if is_taken(r, cls)}
        edges = {(writer, reader) for writer, reader, _ in links}
        edges = {(w, r) for w, r in edges if all(path[-1] != w for path in list_paths(edges, (r,)))}
        timed = {name for name in functions if functions[name].ordering == "time"}
        awaited = {
            (path[0], path[-1])
            for name in functions
            for path in list_paths(edges, (name,))
            if len(path) > 1 and path[-1] in timed and timed.isdisjoint(path[1:-1])
        }
        for name in functions:
            upstream = [other.name for other in topology.get_upstream(name)]
            assert sorted(upstream) == sorted(first for first, last in awaited if last == name), seed
            assert not any((later, earlier) in edges for earlier, later in itertools.combinations(upstream, 2)), seed
            assert topology.forwards_origin(name) == any(first == name for first, _ in awaited), seed
            for topic in TOPICS:
                writers = {w for w, r in edges if r == name and (w, r, topic) in links}
                assert topology.get_writers(name, topic) == writers, seed


def test_key_by_is_awaited_also_on_a_cycle() -> None:
    source = function(name="source", on=Rated, emits=[Paid, Sent])(ignore)
    join = function(name="join", on=[Paid, Sent], key_by={Paid: ALL}, emits=Billed)(ignore)
    refund = function(name="refund", on=Billed, emits=Paid)(ignore)
    topology = Topology([join, refund, source])
    assert [upstream.name for upstream in topology.get_upstream("join")] == ["source", "join.key-by"]
    assert topology.get_writers("join", "join.by-key") == {"join.key-by"}
    assert topology.get_writers("join", "graph.payments") == set()
    assert topology.get_writers("join.key-by", "graph.payments") == {"source"}
    assert not topology.forwards_origin("refund")
