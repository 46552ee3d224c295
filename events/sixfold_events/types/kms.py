"""Events of KMS: requests, replies, wrapped keys, aliases, grants and the audit trail.

None contains a secret.
"""

from __future__ import annotations

import msgspec

from sixfold_events.classes.event import Event


class KeyRequested(Event, topic="kms.requests", key="partition_key"):
    """A signed request for a KMS operation. Others who read the topic can neither change it nor get the plaintext."""

    request_id: str
    """Unique id chosen by the caller. A second request with the same id gets no reply."""
    partition_key: str
    """Determines the order of requests: the access key id, or `admin` for changes of keys and aliases."""
    operation: str
    """Name of the AWS KMS operation."""
    access_key_id: str
    session_token: str
    """Session token of the caller. It is useless without the session's secret."""
    signed_at_ms: int
    signature: bytes
    """HMAC-SHA256 over all other fields, with a key derived from the session's secret."""
    recipient: bytes = b""
    """X25519 public key to which the plaintext is encrypted. Created for this request only."""
    region: str = "local"
    """Region of the key. Regions share only replicated keys."""
    parameters: bytes = b""
    """Parameters of the operation as JSON, as in AWS's API."""
    idempotency_key: str = ""
    """If the caller has recently made the same change with this key, it gets that result, and nothing changes."""


class KeyReplied(Event, topic="kms.replies", key="request_id"):
    """The reply to a key request: a data key encrypted to the recipient, or an error."""

    request_id: str
    operation: str
    replied_at_ms: int
    key_id: str = ""
    """ARN of the key."""
    ciphertext_blob: bytes = b""
    sealed_plaintext: bytes = b""
    """The data key, encrypted to the request's recipient with HPKE (X25519, HKDF-SHA256, AES-256-GCM)."""
    error_code: str = ""
    """Name of AWS's exception; empty if the request was allowed."""
    error_message: str = ""
    result: bytes = b""
    """Result of the operation as JSON, as in AWS's API, but without plaintext."""
    proof: bytes = b""
    """HMAC over the request's digest and all other fields, with the session's reply key; empty without a session."""


class KeyChanged(Event, topic="kms.keys", key="entry"):
    """The current state of a key."""

    entry: str
    """Record key: `key/<id>`; in regions other than `local`, `<region>/key/<id>`."""
    key_id: str
    versions: dict[str, bytes]
    """Wrapped key material by version id (32 hex digits). Empty if it was destroyed or not imported yet."""
    current_version: str
    """The version used for new ciphertexts; empty if there is none."""
    root_id: str
    """Fingerprint of the root key that wraps the material."""
    created_at_ms: int
    state: str = "Enabled"
    """AWS's key state; `Deleted` if the key no longer exists."""
    description: str = ""
    region: str = "local"
    spec: str = "SYMMETRIC_DEFAULT"
    """AWS's key spec."""
    usage: str = "ENCRYPT_DECRYPT"
    """AWS's key usage."""
    origin: str = "AWS_KMS"
    """`AWS_KMS`, or `EXTERNAL` for imported material."""
    public_key: bytes = b""
    """SubjectPublicKeyInfo of an asymmetric key."""
    policy: str = ""
    """The key policy; empty for the default one."""
    principal_ids: dict[str, str] = msgspec.field(default_factory=dict)
    """Unique ids by ARN of the roles and users in the policy, at the time when it was stored."""
    tags: dict[str, str] = msgspec.field(default_factory=dict)
    version_metadata: dict[str, str] = msgspec.field(default_factory=dict)
    """JSON by version id: time and reason of its creation (`at_ms`, `kind`), and the expiry of imported material."""
    rotation_days: int = 0
    """Days between automatic rotations; 0 for none."""
    rotates_at_ms: int = 0
    """Time of the next automatic rotation."""
    deletion_at_ms: int = 0
    """Time at which a key pending deletion is destroyed."""
    deletion_days: int = 0
    """Requested waiting period before the deletion."""
    multi_region: str = ""
    """`PRIMARY`, `REPLICA`, or empty for a single-region key."""
    primary_region: str = ""
    replica_regions: list[str] = msgspec.field(default_factory=list)
    pending_since_ms: dict[str, int] = msgspec.field(default_factory=dict)
    """When each machine first saw the key pending deletion, by its own clock. The key is the id of its clock guard."""
    deleted_epoch: int = 0
    """For a deleted key: the newest epoch whose domain key may have encrypted its material."""


class AliasChanged(Event, topic="kms.keys", key="entry"):
    """An alias was assigned to a key, or deleted."""

    entry: str
    """Record key: `alias/<name>`; in regions other than `local`, `<region>/alias/<name>`."""
    alias: str
    key_id: str
    """Empty if the alias was deleted."""
    changed_at_ms: int
    created_at_ms: int
    region: str = "local"


class GrantChanged(Event, topic="kms.keys", key="entry"):
    """The current state of a grant, which allows a principal to use a key for some operations."""

    entry: str
    """Record key: `grant/<key id>/<grant id>`; in regions other than `local`, with the region in front."""
    grant_id: str
    key_id: str
    grantee: str
    """ARN of the principal that may use the key."""
    operations: list[str]
    issuer: str
    """ARN of the principal that created the grant."""
    created_at_ms: int
    region: str = "local"
    retiring: str = ""
    """ARN of a principal that may retire the grant."""
    principal_ids: dict[str, str] = msgspec.field(default_factory=dict)
    """Unique ids by ARN of `grantee` and `retiring`, at the time when the grant was created."""
    name: str = ""
    token: str = ""
    """Grant token. A caller that sends it can use the grant before all processes have read this event. Not a secret."""
    context_equals: dict[str, str] = msgspec.field(default_factory=dict)
    """The exact encryption context that a request must have; empty for no such rule."""
    context_subset: dict[str, str] = msgspec.field(default_factory=dict)
    """Pairs that a request's encryption context must contain."""
    retired: bool = False
    """Whether the grant was retired or revoked."""


class KeyUsed(Event, topic="kms.keys", key="entry"):
    """The last use of a key in a cryptographic operation.

    One record per key and checkpoint of the audit trail.
    """

    entry: str
    """Record key: `use/<key id>`; in regions other than `local`, with the region in front."""
    key_id: str
    operation: str
    """Name of the last successful AWS operation."""
    used_at_ms: int
    """With a resolution of a second, as in the audit trail."""
    event_id: str
    """Id of the call in the audit trail."""
    request_id: str
    region: str = "local"


class KmsCallsRecorded(Event, topic="kms.calls", key="gateway"):
    """Audit records of calls that a gateway handled directly. Stored before the responses are sent."""

    gateway: str
    """Random id of the gateway process."""
    records: list[str]
    """A CloudTrail record as JSON for each call, in the order of the decisions."""


class AuditRecordAppended(Event, topic="kms.audit", key="chain"):
    """An entry of the audit trail: a call that was allowed or denied."""

    chain: str
    """The Merkle tree to which it belongs: topic and partition of its call."""
    event_name: str
    record: str
    """The CloudTrail record as canonical JSON (RFC 8785). It is the leaf of the tree."""
    error_code: str = ""


class AuditLink(msgspec.Struct, frozen=True):
    """An entry as in `AuditRecordAppended`, for use in a list."""

    event_name: str
    record: str
    error_code: str = ""


class AuditRecordsAppended(Event, topic="kms.audit", key="chain"):
    """Consecutive entries of one Merkle tree of the audit trail, for calls that were recorded together."""

    chain: str
    links: list[AuditLink]


class AuditCheckpointed(Event, topic="kms.audit.checkpoints", key="chain"):
    """A signed checkpoint of an audit trail's Merkle tree."""

    chain: str
    size: int
    """Number of entries in the tree, in the order of the log."""
    note: str
    """C2SP signed note of a checkpoint: origin, size and root, and an Ed25519 signature."""
    signed_at_ms: int


class AuditArchiveChanged(Event, topic="kms.audit.archive", key="state"):
    """The newest segment of the audit trail's archive that was written, or that the operator has removed."""

    state: str
    """`archived` or `expired`."""
    note: str
    """C2SP signed note with the segment's header."""
