"""Separates the records that have had the same position, because their topic was truncated or created again.

The position of a record without an id is its id. So the effects of the old record seem to be those of the new one.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from sixfold.declaration import key_by
from sixfold.operations.search import tree
from sixfold.operations.search.tree import Node
from sixfold_events.records import cloudevents

_SKEW_MS = 2_000
"""How much older than its cause an effect may seem, without proof."""
_INDEXES = sorted(range(-100, 1_000), key=abs)
"""The indexes that a proof tries. Those of timers are negative."""


def detach_false_effects(effects: Collection[Node], nodes: Collection[Node]) -> set[str]:
    """Gives a missing cause to each of `effects` that contradicts the node at its cause's position. Returns those ids."""
    causes = {
        node.ids[0]: node
        for node in nodes
        if node.kind == "event" and node.record and node.ids[0] == tree.list_position_ids(node.record)[0]
    }
    reused_ids = set()
    for effect in effects:
        if effect.parent_id in causes and _contradicts(effect, causes[effect.parent_id]):
            reused_ids.add(effect.parent_id)
            effect.parent_id += tree.REPLACED_SUFFIX
    return reused_ids


def _contradicts(effect: Node, cause: Node) -> bool:
    record = cause.record
    assert record is not None
    if effect.cause_ms > 0:
        return effect.cause_ms != record.timestamp_ms
    if effect.time_ms is None or record.timestamp_ms <= effect.time_ms + _SKEW_MS:
        return False
    # The producer's clock may be ahead. Then the effect's id is proof, because it is derived from the timestamp too.
    source = key_by.build_event_source_key(record, cloudevents.parse_attributes(record.headers))
    return all(cloudevents.derive_event_id(effect.function, source, index) not in effect.ids for index in _INDEXES)


def find_related(
    nodes: Sequence[Node], links: set[object], run_keys: Mapping[str, object], reused_ids: Collection[str]
) -> set[Node]:
    """Returns the nodes that are connected to `links`, which are ids, nodes, or the values of `run_keys`."""
    known_ids = {alias for node in nodes for alias in node.ids} | run_keys.keys()

    def list_links(node: Node) -> set[object]:
        ids = {node.parent_id, *(() if node.kind in ("retry", "redrive", "dead letter") else node.ids)}
        has_lost_cause = node.parent_id not in known_ids and not node.parent_id.endswith(tree.REPLACED_SUFFIX)
        if has_lost_cause or node.correlation_id not in reused_ids:
            ids.add(node.correlation_id)
        return {node, *filter(None, ids), *(run_keys[alias] for alias in ids if alias in run_keys)}

    remaining = {node: list_links(node) for node in nodes}
    links = set(links)
    while reached := [node for node, own in remaining.items() if not links.isdisjoint(own)]:
        links.update(*map(remaining.pop, reached))
    return set(nodes) - remaining.keys()
