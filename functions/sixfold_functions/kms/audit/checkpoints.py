"""Signs and verifies checkpoints of the audit trail. A checkpoint is the signed root of a Merkle tree.

The audit entries that come from one topic partition are called a chain. Each chain has one tree. The leaves are the
chain's entries in the order of the audit topic, including duplicates after a crash, so a tree only grows. With a saved
checkpoint, anyone can later check whether the entries were changed. With only the public key (the verifier key), anyone
can check the proof of a single entry.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from sixfold_events.types.kms import AuditCheckpointed, AuditRecordAppended
from sixfold_functions.kms.audit import merkle
from sixfold_functions.kms.audit.entries import Problem, is_consistent
from sixfold_functions.shared.root_key.file_format import KeySet

# Format of signed notes: a text, an empty line and signatures. The text of a checkpoint has three lines: origin, size,
# root.
#     sixfold.audit/1f0c…/kms.requests-0
#     1000
#     <root, base64>
#     — sixfold.audit/1f0c… <key hash and signature, base64>
# Sources: C2SP signed-note (Ed25519 is algorithm 1) and C2SP tlog-checkpoint.

ED25519 = b"\1"
KEY_HASH_BYTES = 4
SIGNATURE_BYTES = 64
NOTE_CHARS_MAX = 100_000
"""Maximum length of a note."""
PREFIX = "\u2014 "
"""Start of a signature line: an em dash and a space."""
_NAME = re.compile(r"[^\s+]+")
_NOTE = re.compile(f"(?:(?!{PREFIX}).+\n)+\n(?:{PREFIX}.+\n)+")
_SIZE = re.compile(r"0|[1-9][0-9]{0,18}")


class NoteError(ValueError):
    """A text is not in the C2SP signed-note format, or no trusted key has signed it."""


class Verifier(NamedTuple):
    """The name and public key with which signatures of audit checkpoints are verified."""

    name: str
    public: bytes
    """The Ed25519 public key, 32 bytes."""

    @property
    def key_hash(self) -> bytes:
        """Returns the 4-byte hash that identifies this public key in the signature lines of a checkpoint."""
        return hashlib.sha256(self.name.encode() + b"\n" + ED25519 + self.public).digest()[:KEY_HASH_BYTES]

    def __str__(self) -> str:
        """Returns the public key as `NAME+HASH+KEY`, the format in the C2SP specification of signed notes."""
        return f"{self.name}+{self.key_hash.hex()}+{_encode_base64(ED25519 + self.public)}"


class Signer:
    """Signs audit checkpoints with a named Ed25519 private key."""

    def __init__(self, name: str, seed: bytes) -> None:
        """Creates a signer. `seed` is its 32-byte Ed25519 private key (RFC 8032)."""
        self._key = Ed25519PrivateKey.from_private_bytes(seed)
        self.verifier = Verifier(name, self._key.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw))

    def __repr__(self) -> str:
        return f"Signer({self.verifier.name})"

    def sign(self, text: str) -> str:
        """Returns `text` followed by its signature, in the C2SP signed-note format. `text` must end with a newline."""
        if not text.endswith("\n"):
            raise NoteError("the text of a note must end with a newline")
        signature = self.verifier.key_hash + self._key.sign(text.encode())
        return f"{text}\n{PREFIX}{self.verifier.name} {_encode_base64(signature)}\n"


def parse_verifier(text: str) -> Verifier:
    """Parses a signer's name and public key from the format `NAME+HASH+KEY`. Raises NoteError."""
    name, _, rest = text.strip().partition("+")
    digest, _, key = rest.partition("+")
    data = _decode_base64(key)
    if not _NAME.fullmatch(name) or data[:1] != ED25519 or len(data) != 33:
        raise NoteError(f"{text[:80]!r} is not a verifier key; expected NAME+HASH+KEY of an Ed25519 key")
    verifier = Verifier(name, data[1:])
    if verifier.key_hash.hex() != digest:
        raise NoteError(f"the verifier key of {name} has the hash {digest[:16]}, expected {verifier.key_hash.hex()}")
    return verifier


def open_note(note: str, verifiers: Sequence[Verifier]) -> tuple[str, Verifier]:
    """Verifies a signed text in the C2SP signed-note format.

    Returns the text, and the key in `verifiers` that signed it. Raises NoteError if none of them did.
    """
    text, separator, lines = note.rpartition("\n\n")
    if not separator or len(note) > NOTE_CHARS_MAX or not lines.endswith("\n"):
        raise NoteError("not a signed note; expected a text, an empty line and signature lines")
    names = []
    for line in lines[:-1].split("\n"):
        name, signature = _parse_signature(line)
        names.append(f"{name} ({signature[:KEY_HASH_BYTES].hex()})")
        for verifier in verifiers:
            if verifier.name == name and verifier.key_hash == signature[:KEY_HASH_BYTES]:
                try:
                    Ed25519PublicKey.from_public_bytes(verifier.public).verify(
                        signature[KEY_HASH_BYTES:], f"{text}\n".encode()
                    )
                except InvalidSignature as error:
                    raise NoteError(f"the signature of {names[-1]} does not match the text") from error
                return f"{text}\n", verifier
    trusted = ", ".join(f"{verifier.name} ({verifier.key_hash.hex()})" for verifier in verifiers)
    raise NoteError(f"signed by {', '.join(names)}, expected {trusted}")


def _parse_signature(line: str) -> tuple[str, bytes]:
    name, _, encoded = line.removeprefix(PREFIX).partition(" ")
    data = _decode_base64(encoded)
    if not line.startswith(PREFIX) or not _NAME.fullmatch(name) or len(data) != KEY_HASH_BYTES + SIGNATURE_BYTES:
        raise NoteError(f"{line[:80]!r} is not a signature line")
    return name, data


class Checkpoint(NamedTuple):
    """The size and root hash of a Merkle tree of audit entries at one time. `origin` is the tree's name."""

    origin: str
    size: int
    root: bytes

    def __str__(self) -> str:
        return f"{self.origin}\n{self.size}\n{_encode_base64(self.root)}\n"


def parse_checkpoint(text: str) -> Checkpoint:
    """Parses a checkpoint from its three lines: tree name, size and root hash. Raises NoteError."""
    lines = text.split("\n")
    root = _decode_base64(lines[2]) if len(lines) > 2 else b""
    if len(lines) != 4 or lines[3] or not lines[0] or not _SIZE.fullmatch(lines[1]) or len(root) != merkle.HASH_BYTES:
        raise NoteError("not a checkpoint; expected the lines origin, size and root")
    return Checkpoint(lines[0], int(lines[1]), root)


def split_checkpoints(text: str) -> list[str]:
    """Splits a text that contains several signed checkpoints into one string for each. Raises NoteError."""
    if _NOTE.sub("", text).strip():
        raise NoteError("expected only signed notes, found other text between them")
    return _NOTE.findall(text)


def _encode_base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _decode_base64(text: str) -> bytes:
    """Decodes base64. Returns an empty result for invalid or non-canonical input."""
    try:
        data = base64.b64decode(text, validate=True)
    except binascii.Error, ValueError:
        return b""
    return data if _encode_base64(data) == text else b""


PURPOSE = "audit checkpoints 1"


class VerifiedCheckpoint(NamedTuple):
    """A checkpoint whose signature was verified."""

    chain: str
    checkpoint: Checkpoint


class VerificationReport(NamedTuple):
    """Result of verifying the audit trail: the problems, and how many entries match signed checkpoints."""

    problems: tuple[Problem, ...]
    covered: dict[str, int]
    trees: dict[str, merkle.Frontier]
    """The tree of each chain after the last entry."""


def derive_signer(root: KeySet) -> Signer:
    """Returns the signer of checkpoints. Its key is derived from the root key for this purpose only."""
    return Signer(f"sixfold.audit/{root.id}", root.derive(PURPOSE))


def format_origin(name: str, chain: str) -> str:
    """Returns the name of a Merkle tree, which is the first line of its checkpoints.

    `name` is the signer's name. `chain` names the topic partition whose audit entries are in the tree.
    """
    return f"{name}/{chain}"


def sign(signer: Signer, chain: str, tree: merkle.Frontier) -> str:
    """Returns a signed checkpoint with the size and root hash of `tree`.

    `chain` names the topic partition whose audit entries are in the tree.
    """
    return signer.sign(str(Checkpoint(format_origin(signer.verifier.name, chain), tree.size, tree.root)))


def open_checkpoint(note: str, verifiers: Sequence[Verifier]) -> VerifiedCheckpoint:
    """Verifies and parses a checkpoint. Raises NoteError if none of `verifiers` signed it."""
    text, verifier = open_note(note, verifiers)
    checkpoint = parse_checkpoint(text)
    prefix = format_origin(verifier.name, "")
    if not checkpoint.origin.startswith(prefix):
        raise NoteError(f"{verifier.name} signed a checkpoint for {checkpoint.origin}, expected one for {prefix}…")
    return VerifiedCheckpoint(checkpoint.origin.removeprefix(prefix), checkpoint)


def filter_verified(
    events: Iterable[AuditCheckpointed], verifiers: Sequence[Verifier]
) -> list[tuple[str, VerifiedCheckpoint]]:
    """Returns the checkpoints that have a valid signature, each with its note. Skips the others, which `check` reports."""
    verified = []
    for event in events:
        try:
            verified.append((event.note, open_checkpoint(event.note, verifiers)))
        except NoteError:
            continue
    return verified


def group_by_chain(entries: Iterable[AuditRecordAppended]) -> dict[str, list[AuditRecordAppended]]:
    """Groups audit entries by chain, which is the topic partition that they come from.

    Each chain has a Merkle tree. The index of an entry in its list is the index of its leaf.
    """
    by_chain: dict[str, list[AuditRecordAppended]] = {}
    for entry in entries:
        by_chain.setdefault(entry.chain, []).append(entry)
    return by_chain


def hash_leaf(entry: AuditRecordAppended) -> bytes:
    """Returns the hash of an audit entry as a leaf of the Merkle tree."""
    return merkle.hash_leaf(entry.record.encode())


def check(
    entries: Iterable[AuditRecordAppended],
    events: Iterable[AuditCheckpointed] | None,
    verifiers: Sequence[Verifier],
    saved: Sequence[VerifiedCheckpoint] = (),
    start: Mapping[str, merkle.Frontier] | None = None,
) -> VerificationReport:
    """Verifies that audit entries match their signed checkpoints.

    `events` has the checkpoints from the system's topic, or is None if they are not available. `saved` has checkpoints
    that were stored outside of the system. The result lists the problems, each with its chain and an entry number.
    `start` has the trees of earlier entries. Checkpoints that end before these are not compared.
    """
    problems: list[Problem] = []
    logged: dict[str, list[Checkpoint]] = {}
    for event in events or ():
        try:
            verified = open_checkpoint(event.note, verifiers)
            if (verified.chain, verified.checkpoint.size) != (event.chain, event.size):
                raise NoteError(f"it was signed for {verified.checkpoint.size} entries of {verified.chain}")
            logged.setdefault(event.chain, []).append(verified.checkpoint)
        except NoteError as error:
            problems.append(Problem(event.chain, event.size, f"checkpoint of {event.size} entries: {error}"))
    covered: dict[str, int] = {}
    trees = dict(start or {})
    entries_by_chain = group_by_chain(entries)
    saved_by_chain: dict[str, list[Checkpoint]] = {}
    for chain, checkpoint in saved:
        saved_by_chain.setdefault(chain, []).append(checkpoint)
    for chain in sorted({*entries_by_chain, *logged, *saved_by_chain}):
        chain_entries = entries_by_chain.get(chain, [])
        tree = trees.get(chain, merkle.EMPTY)
        problems += [
            Problem(chain, number, "changed: its fields differ from its record")
            for number, entry in enumerate(chain_entries, tree.size + 1)
            if not is_consistent(entry)
        ]
        newest = max((checkpoint.size for checkpoint in logged.get(chain, ())), default=0)
        saved_size = max((checkpoint.size for checkpoint in saved_by_chain.get(chain, ())), default=0)
        if events is not None and newest < saved_size:
            problems.append(
                Problem(
                    chain,
                    saved_size,
                    f"older: the newest checkpoint in the topic has {newest} entries, but the saved one has {saved_size}",
                )
            )
        comparison = compare(chain, chain_entries, [*logged.get(chain, ()), *saved_by_chain.get(chain, ())], tree)
        covered[chain] = comparison.matched_count
        trees[chain] = comparison.tree
        problems += [comparison.problem] if comparison.problem else []
    return VerificationReport(tuple(problems), covered, trees)


class Comparison(NamedTuple):
    """The result of comparing the entries of one chain with its checkpoints."""

    matched_count: int
    problem: Problem | None
    """The first problem."""
    tree: merkle.Frontier
    """The tree after the last entry."""


def compare(
    chain: str, entries: Sequence[AuditRecordAppended], checkpoints: Sequence[Checkpoint], start: merkle.Frontier
) -> Comparison:
    """Compares the audit entries of one Merkle tree with its checkpoints. `start` is the tree of the earlier entries."""
    tree = start
    matched_size = start.size
    problem = None
    size = start.size + len(entries)
    for checkpoint in sorted(checkpoints, key=lambda checkpoint: checkpoint.size):
        if checkpoint.size < start.size:
            continue
        if checkpoint.size > size:
            message = f"missing: a checkpoint was signed for {checkpoint.size} entries, but the trail has {size}"
            problem = Problem(chain, size + 1, message)
            break
        tree = _add_entries(tree, entries[tree.size - start.size : checkpoint.size - start.size])
        if tree.root != checkpoint.root:
            first = min(matched_size + 1, checkpoint.size)
            message = f"rewritten: entries {first} to {checkpoint.size} do not match a signed checkpoint"
            problem = Problem(chain, first, message)
            break
        matched_size = checkpoint.size
    return Comparison(matched_size - start.size, problem, _add_entries(tree, entries[tree.size - start.size :]))


def _add_entries(tree: merkle.Frontier, entries: Iterable[AuditRecordAppended]) -> merkle.Frontier:
    for entry in entries:
        tree = tree.add(hash_leaf(entry))
    return tree
