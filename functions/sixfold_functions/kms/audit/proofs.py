"""Proofs that an entry is in the audit trail. Only the verifier key is needed to check them.

A proof contains the entry's record and the path from its leaf to a signed root. It can also contain a proof that the
tree is a continuation of an older, saved checkpoint. Source: RFC 6962, section 2.1.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Sequence
from typing import Any, Literal

import msgspec

from sixfold_events.types.kms import AuditRecordAppended
from sixfold_functions.kms.audit import checkpoints, merkle

FORMAT: Literal["sixfold-audit-proof-v1"] = "sixfold-audit-proof-v1"
PATH_MAX = 64
"""Maximum number of hashes in a path; sufficient for trees with 2^64 leaves."""


class ProofError(ValueError):
    """A proof cannot be created, or it is invalid."""


class Since(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Proof that a Merkle tree only added leaves to an older tree, which had `size` leaves."""

    size: int
    path: list[str]
    """Consistency proof of RFC 6962, base64."""


class Proof(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Proof that one record is in the audit trail, as `sixfold audit prove` prints it."""

    format: Literal["sixfold-audit-proof-v1"] = FORMAT
    record: str
    """The leaf: a CloudTrail record as canonical JSON."""
    index: int
    """Index of the leaf in the tree of its chain, starting at 0."""
    path: list[str]
    """Inclusion proof of RFC 6962, base64."""
    checkpoint: str
    """The signed note of the tree's root."""
    since: Since | None = None
    """Refers to the newest saved checkpoint."""
    earlier: list[Since] | msgspec.UnsetType = msgspec.UNSET
    """Refers to the other saved checkpoints of the chain, if there are any."""


def make(
    entries: Sequence[AuditRecordAppended],
    event_id: str,
    signed: Sequence[tuple[str, checkpoints.Saved]],
    since: Sequence[checkpoints.Saved] = (),
) -> Proof:
    """Creates the proof that the entry with `event_id` is in the audit trail. Raises ProofError.

    `signed` has the available checkpoints, each as (signed text, parsed content). If `since` has older checkpoints, the
    proof also shows that entries were only added since each of them.
    """
    found = next(
        (each for each in entries if event_id in each.record and _record(each.record)["eventID"] == event_id), None
    )
    if found is None:
        raise ProofError(f"no entry has the eventID {event_id[:80]!r}; find it with `sixfold audit tail --json`")
    chain = checkpoints.chains(entries)[found.chain]
    index = chain.index(found)
    fitting = [
        each for each in signed if each[1].chain == found.chain and index < each[1].checkpoint.size <= len(chain)
    ]
    if not fitting:
        raise ProofError(f"no checkpoint includes entry {index + 1} of {found.chain} yet; try again in a minute")
    note, newest = max(fitting, key=lambda each: each[1].checkpoint.size)
    size = newest.checkpoint.size
    leaves = [checkpoints.leaf(each) for each in chain[:size]]
    if merkle.root(leaves) != newest.checkpoint.root:
        raise ProofError(f"the entries of {found.chain} do not match the signed checkpoint; see `sixfold audit verify`")
    older = {each.checkpoint.size for each in since if each.chain == found.chain and 0 < each.checkpoint.size <= size}
    if since and not older:
        raise ProofError(f"there is no saved checkpoint of {found.chain} with at most {size} entries")
    paths = [Since(size=each, path=_texts(merkle.consistency(leaves, each))) for each in sorted(older)]
    return Proof(
        record=found.record,
        index=index,
        path=_texts(merkle.inclusion(leaves, index)),
        checkpoint=note,
        since=paths[-1] if paths else None,
        earlier=paths[:-1] or msgspec.UNSET,
    )


def newest(entries: Sequence[AuditRecordAppended], signed: Sequence[tuple[str, checkpoints.Saved]]) -> str:
    """Returns the eventID of the newest audit entry that a signed checkpoint includes. Raises ProofError."""
    covered: dict[str, int] = {}
    for _, each in signed:
        covered[each.chain] = max(covered.get(each.chain, 0), each.checkpoint.size)
    chains = checkpoints.chains(entries)
    last = [
        _record(chains[name][size - 1].record)
        for name, size in covered.items()
        if 0 < size <= len(chains.get(name, ()))
    ]
    if not last:
        raise ProofError("there is no checkpoint yet; wait for the next with `sixfold audit checkpoints --wait`")
    return str(max(last, key=lambda record: str(record["eventTime"]))["eventID"])


def read(data: bytes) -> Proof:
    """Parses a proof in JSON. Raises ProofError."""
    try:
        return msgspec.json.decode(data, type=Proof)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ProofError(f"not a proof: {error}") from error


def check(
    proof: Proof, verifiers: Sequence[checkpoints.Verifier], saved: Sequence[checkpoints.Saved] = ()
) -> tuple[dict[str, Any], checkpoints.Saved]:
    """Verifies a proof that a record is in the audit trail. Raises ProofError if the proof is invalid.

    Returns the record, and the checkpoint that includes the record. `saved` may have checkpoints that were saved
    earlier. The proof must then also show that the only changes after them are added entries.
    """
    try:
        signed = checkpoints.open_checkpoint(proof.checkpoint, verifiers)
    except checkpoints.NoteError as error:
        raise ProofError(f"its checkpoint: {error}") from error
    record, tree = _record(proof.record), signed.checkpoint
    leaf = merkle.leaf_hash(proof.record.encode("utf-8", "surrogatepass"))
    if not merkle.included(leaf, proof.index, tree.size, _hashes(proof.path), tree.root):
        raise ProofError(f"its path does not match the record and the checkpoint with {tree.size} entries")
    older = [each.checkpoint for each in saved if each.chain == signed.chain]
    if saved and not older:
        raise ProofError(f"there is no saved checkpoint of {signed.chain}")
    paths = {each.size: each.path for each in (*(proof.earlier or ()), proof.since) if each is not None}
    for each in older:
        if each.size not in paths:
            raise ProofError(
                f"it does not refer to the saved checkpoint with {each.size} entries; create it with --from-checkpoint"
            )
        if not merkle.consistent(each.size, each.root, tree.size, tree.root, _hashes(paths[each.size])):
            raise ProofError(
                f"its checkpoint is not a continuation of the saved one with {each.size} entries: the audit trail was replaced"
            )
    return record, signed


def _record(text: str) -> dict[str, Any]:
    try:
        found = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise ProofError("its record is not JSON") from error
    if not isinstance(found, dict):
        raise ProofError("its record is not a JSON object")
    return {"eventID": "", **found}


def _texts(hashes: Sequence[bytes]) -> list[str]:
    return [base64.b64encode(each).decode() for each in hashes]


def _hashes(texts: Sequence[str]) -> list[bytes]:
    try:
        found = [base64.b64decode(each, validate=True) for each in texts]
    except ValueError as error:
        raise ProofError("its path is not base64") from error
    if len(found) > PATH_MAX or any(len(each) != merkle.HASH_BYTES for each in found):
        raise ProofError(f"its path is invalid; expected at most {PATH_MAX} hashes of {merkle.HASH_BYTES} bytes")
    return found
