"""Proofs that an entry is in the audit trail. Only the verifier key is needed to check them.

A proof contains the entry's record and the path from its leaf to a signed root. It can also contain a proof that the
tree is a continuation of an older, saved checkpoint. Source: RFC 6962, section 2.1.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import msgspec

from sixfold_events.types.kms import AuditRecordAppended
from sixfold_functions.kms.audit import checkpoints, merkle

FORMAT: Literal["sixfold-audit-proof-v1"] = "sixfold-audit-proof-v1"
PATH_MAX = 64
"""Maximum number of hashes in a path; sufficient for trees with 2^64 leaves."""


class ProofError(ValueError):
    """A proof cannot be created, or it is invalid."""


class ConsistencyProof(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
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
    since: ConsistencyProof | None = None
    """Refers to the newest saved checkpoint."""
    earlier: list[ConsistencyProof] | msgspec.UnsetType = msgspec.UNSET
    """Refers to the other saved checkpoints of the chain, if there are any."""


def create(
    entries: Sequence[AuditRecordAppended],
    event_id: str,
    signed: Sequence[tuple[str, checkpoints.VerifiedCheckpoint]],
    since: Sequence[checkpoints.VerifiedCheckpoint],
    start: Mapping[str, merkle.Frontier],
) -> Proof:
    """Creates the proof that the entry with `event_id` is in the audit trail. Raises ProofError.

    `signed` has the available checkpoints, each as (signed text, parsed content). If `since` has older checkpoints, the
    proof also shows that entries were only added since each of them. `start` has the trees of the entries before
    `entries`.
    """
    target = find_entry(entries, event_id)
    if target is None:
        raise ProofError(f"no entry has the eventID {event_id[:80]!r}; find it with `sixfold audit tail --json`")
    chain = checkpoints.group_by_chain(entries)[target.chain]
    tree = start.get(target.chain, merkle.EMPTY)
    index = tree.size + chain.index(target)
    candidates = [
        candidate
        for candidate in signed
        if candidate[1].chain == target.chain and index < candidate[1].checkpoint.size <= tree.size + len(chain)
    ]
    if not candidates:
        raise ProofError(f"no checkpoint includes entry {index + 1} of {target.chain} yet; try again in a minute")
    note, newest = max(candidates, key=lambda candidate: candidate[1].checkpoint.size)
    size = newest.checkpoint.size
    leaves = [checkpoints.hash_leaf(entry) for entry in chain[: size - tree.size]]
    if merkle.compute_root(leaves, tree) != newest.checkpoint.root:
        raise ProofError(
            f"the entries of {target.chain} do not match the signed checkpoint; see `sixfold audit verify`"
        )
    older = {
        verified.checkpoint.size
        for verified in since
        if verified.chain == target.chain and 0 < verified.checkpoint.size <= size
    }
    if since and not older:
        raise ProofError(f"there is no saved checkpoint of {target.chain} with at most {size} entries")
    if min(older, default=tree.size) < tree.size:
        raise ProofError(
            f"a saved checkpoint of {target.chain} ends in an expired segment; name its directory with --archive"
        )
    paths = [
        ConsistencyProof(size=older_size, path=_encode_hashes(merkle.prove_consistency(leaves, older_size, tree)))
        for older_size in sorted(older)
    ]
    return Proof(
        record=target.record,
        index=index,
        path=_encode_hashes(merkle.prove_inclusion(leaves, index, tree)),
        checkpoint=note,
        since=paths[-1] if paths else None,
        earlier=paths[:-1] or msgspec.UNSET,
    )


def find_entry(entries: Sequence[AuditRecordAppended], event_id: str) -> AuditRecordAppended | None:
    """Returns the first entry with this eventID; None if there is none."""
    candidates = (entry for entry in entries if event_id in entry.record)
    return next((entry for entry in candidates if _parse_record(entry.record)["eventID"] == event_id), None)


def find_newest_event_id(
    entries: Sequence[AuditRecordAppended],
    signed: Sequence[tuple[str, checkpoints.VerifiedCheckpoint]],
    start: Mapping[str, merkle.Frontier],
) -> str:
    """Returns the eventID of the newest audit entry that a signed checkpoint includes. Raises ProofError."""
    covered: dict[str, int] = {}
    for _, verified in signed:
        count = verified.checkpoint.size - start.get(verified.chain, merkle.EMPTY).size
        covered[verified.chain] = max(covered.get(verified.chain, 0), count)
    chains = checkpoints.group_by_chain(entries)
    last = [
        _parse_record(chains[name][size - 1].record)
        for name, size in covered.items()
        if 0 < size <= len(chains.get(name, ()))
    ]
    if not last:
        raise ProofError(
            "there is no checkpoint yet; wait for the next with `sixfold audit list-checkpoints --current`"
        )
    return str(max(last, key=lambda record: str(record["eventTime"]))["eventID"])


def parse(data: bytes) -> Proof:
    """Parses a proof in JSON. Raises ProofError."""
    try:
        return msgspec.json.decode(data, type=Proof)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ProofError(f"not a proof: {error}") from error


def check(
    proof: Proof, verifiers: Sequence[checkpoints.Verifier], saved: Sequence[checkpoints.VerifiedCheckpoint] = ()
) -> tuple[dict[str, Any], checkpoints.VerifiedCheckpoint]:
    """Verifies a proof that a record is in the audit trail. Raises ProofError if the proof is invalid.

    Returns the record, and the checkpoint that includes the record. `saved` may have checkpoints that were saved
    earlier. The proof must then also show that the only changes after them are added entries.
    """
    try:
        signed = checkpoints.open_checkpoint(proof.checkpoint, verifiers)
    except checkpoints.NoteError as error:
        raise ProofError(f"its checkpoint: {error}") from error
    record = _parse_record(proof.record)
    tree = signed.checkpoint
    leaf = merkle.hash_leaf(proof.record.encode("utf-8", "surrogatepass"))
    if not merkle.verify_inclusion(leaf, proof.index, tree.size, _decode_hashes(proof.path), tree.root):
        raise ProofError(f"its path does not match the record and the checkpoint with {tree.size} entries")
    older = [verified.checkpoint for verified in saved if verified.chain == signed.chain]
    if saved and not older:
        raise ProofError(f"there is no saved checkpoint of {signed.chain}")
    paths = {
        consistency.size: consistency.path
        for consistency in (*(proof.earlier or ()), proof.since)
        if consistency is not None
    }
    for checkpoint in older:
        if checkpoint.size not in paths:
            raise ProofError(
                f"it does not refer to the saved checkpoint with {checkpoint.size} entries; create it with --from-checkpoint"
            )
        if not merkle.verify_consistency(
            checkpoint.size, checkpoint.root, tree.size, tree.root, _decode_hashes(paths[checkpoint.size])
        ):
            raise ProofError(
                f"its checkpoint is not a continuation of the saved one with {checkpoint.size} entries: the audit trail was replaced"
            )
    return record, signed


def _parse_record(text: str) -> dict[str, Any]:
    try:
        record = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise ProofError("its record is not JSON") from error
    if not isinstance(record, dict):
        raise ProofError("its record is not a JSON object")
    return {"eventID": "", **record}


def _encode_hashes(hashes: Sequence[bytes]) -> list[str]:
    return [base64.b64encode(digest).decode() for digest in hashes]


def _decode_hashes(texts: Sequence[str]) -> list[bytes]:
    try:
        hashes = [base64.b64decode(text, validate=True) for text in texts]
    except ValueError as error:
        raise ProofError("its path is not base64") from error
    if len(hashes) > PATH_MAX or any(len(digest) != merkle.HASH_BYTES for digest in hashes):
        raise ProofError(f"its path is invalid; expected at most {PATH_MAX} hashes of {merkle.HASH_BYTES} bytes")
    return hashes
