"""The Merkle trees of the audit trail, which the function `kms.checkpoint` stores in a table and signs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from sixfold import BatchContext
from sixfold.machine import clock as clocks
from sixfold_events.types.kms import (
    AuditCheckpointed,
    AuditRecordAppended,
    AuditRecordsAppended,
)
from sixfold_functions.kms.audit import checkpoints, merkle
from sixfold_functions.shared.root_key.root_key import RootKeyError
from sixfold_functions.shared.root_key.vault import open_vault

TREES = "trees"


class TreeRow(NamedTuple):
    """The stored tree of a chain, and the offset of the last record in it."""

    offset: int = -1
    size: int = 0
    hashes: tuple[bytes, ...] = ()


class GrownTree(NamedTuple):
    """The tree of a chain after a batch, and the index of the chain's last event in that batch."""

    tree: merkle.Frontier
    last_index: int


async def add_entries(
    events: Sequence[AuditRecordAppended | AuditRecordsAppended],
    entries: Sequence[Sequence[AuditRecordAppended]],
    ctx: BatchContext,
) -> dict[str, GrownTree]:
    """Adds the entries of each event to the tree of its chain, and stores the trees. Returns them by chain."""
    last = {event.chain: index for index, event in enumerate(events)}
    rows: dict[str, tuple[int, merkle.Frontier]] = {}
    for chain, index in last.items():
        offset, size, hashes = await ctx[index].table(TREES, TreeRow).get(chain, TreeRow())
        rows[chain] = offset, merkle.Frontier(size, hashes)
    for event, event_entries, record in zip(events, entries, ctx.records, strict=True):
        offset, tree = rows[event.chain]
        if record.offset > offset:
            for entry in event_entries:
                tree = tree.add(checkpoints.hash_leaf(entry))
            rows[event.chain] = record.offset, tree
    grown_trees = {}
    for chain, index in last.items():
        offset, tree = rows[chain]
        ctx[index].table(TREES, TreeRow).put(chain, TreeRow(offset, tree.size, tree.hashes))
        grown_trees[chain] = GrownTree(tree, index)
    return grown_trees


async def sign(trees: dict[str, GrownTree], ctx: BatchContext) -> None:
    """Emits a signed checkpoint for each tree. Only logs a warning if the root key is not available."""
    vault = await ctx.process.resources.get(open_vault)
    try:
        signer = checkpoints.derive_signer(vault.root)
    except RootKeyError as error:
        ctx.log.warning(
            "cannot sign checkpoints: the root key is not available", action="kms.unsigned", reason=str(error)
        )
        return
    for chain, (tree, last_index) in trees.items():
        ctx[last_index].emit(
            AuditCheckpointed(
                chain=chain,
                size=tree.size,
                note=checkpoints.sign(signer, chain, tree),
                signed_at_ms=clocks.now_ms(ctx.clock),
            )
        )
