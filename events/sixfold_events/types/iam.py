"""Events of IAM: issuers, roles, users, groups, policies, access keys, profiles, recorded calls."""

from __future__ import annotations

import msgspec

from sixfold_events.classes.event import Event
from sixfold_events.unique_ids import PipelineId


class IssuerRegistered(Event, topic="iam.directory", key="entry"):
    """An issuer of web identity tokens is trusted. Tokens must be signed with one of its keys."""

    entry: str
    """Record key: `issuer/<url>`."""
    url: str
    """Exact value of `iss` in its tokens."""
    audiences: list[str]
    """Allowed values of `aud` in its tokens."""
    jwks: str
    """Pinned public keys as a JSON Web Key Set; empty if they are fetched from the issuer."""
    registered_at_ms: int
    thumbprints: list[str] = msgspec.field(default_factory=list)
    """Certificate thumbprints sent by AWS clients. They are stored but not used: whether the issuer's server is trusted
    depends on the certificate authorities of the operating system."""
    tags: dict[str, str] = msgspec.field(default_factory=dict)
    deleted: bool = False
    """Whether the issuer was removed, so its tokens are rejected."""


class RoleDefined(Event, topic="iam.directory", key="entry"):
    """The current state of a role and its policies."""

    entry: str
    """Record key: `role/<name>`."""
    name: str
    trust_policy: str
    """The trust policy (JSON), which decides who may assume the role."""
    defined_at_ms: int
    role_id: str
    """AWS's unique id (`AROA…`). A later role with the same name has another one."""
    created_at_ms: int
    trusted_ids: dict[str, str] = msgspec.field(default_factory=dict)
    """Unique ids by ARN of the roles and users in the trust policy, at the time when it was stored."""
    session_s_max: int = 43200
    """Maximum session duration in seconds."""
    path: str = "/"
    description: str = ""
    policies: dict[str, str] = msgspec.field(default_factory=dict)
    """Inline policies (JSON) by name."""
    attached: list[str] = msgspec.field(default_factory=list)
    """ARNs of managed policies."""
    tags: dict[str, str] = msgspec.field(default_factory=dict)
    boundary: str = ""
    """ARN of the managed policy used as permissions boundary; empty for none."""
    deleted: bool = False
    pipeline_ids: dict[str, PipelineId] = msgspec.field(default_factory=dict)
    """For each pipeline name in the trust policy that a rename or a deletion has freed: the pipeline that had it."""


class SshPublicKey(msgspec.Struct, frozen=True, kw_only=True):
    """A key with which a user signs in to Git over SSH."""

    key_id: str
    """AWS's id (`APKA…`)."""
    body: str
    """As in OpenSSH's `.pub` files: type, key in base64, and an optional comment."""
    created_at_ms: int
    active: bool = True


class UserChanged(Event, topic="iam.directory", key="entry"):
    """The current state of a user, which is a person or a program with access keys."""

    entry: str
    """Record key: `user/<name>`."""
    name: str
    user_id: str
    """AWS's unique id (`AIDA…`)."""
    created_at_ms: int
    path: str = "/"
    policies: dict[str, str] = msgspec.field(default_factory=dict)
    """Inline policies (JSON) by name."""
    attached: list[str] = msgspec.field(default_factory=list)
    """ARNs of managed policies."""
    tags: dict[str, str] = msgspec.field(default_factory=dict)
    boundary: str = ""
    """ARN of the managed policy used as permissions boundary; empty for none."""
    deleted: bool = False
    ssh_keys: list[SshPublicKey] = msgspec.field(default_factory=list)


class GroupChanged(Event, topic="iam.directory", key="entry"):
    """The current state of a group. Its policies apply to all its users."""

    entry: str
    """Record key: `group/<name>`."""
    name: str
    group_id: str
    """AWS's unique id (`AGPA…`)."""
    created_at_ms: int
    path: str = "/"
    members: list[str] = msgspec.field(default_factory=list)
    """Names of its users."""
    policies: dict[str, str] = msgspec.field(default_factory=dict)
    """Inline policies (JSON) by name."""
    attached: list[str] = msgspec.field(default_factory=list)
    """ARNs of managed policies."""
    deleted: bool = False


class AccessKeyChanged(Event, topic="iam.directory", key="entry"):
    """The current state of a user's access key.

    The secret is not stored; it is derived from the id with the root key.
    """

    entry: str
    """Record key: `access-key/<id>`."""
    access_key_id: str
    user: str
    created_at_ms: int
    active: bool = True
    deleted: bool = False
    idempotency_key: str = ""
    """Identifies the call that created the key."""


class AccessKeyUsed(Event, topic="iam.directory", key="entry"):
    """An access key signed a call. Published at most once a minute per key."""

    entry: str
    """Record key: `access-key-used/<id>`."""
    access_key_id: str
    used_at_ms: int
    service: str
    region: str


class RoleUsed(Event, topic="iam.directory", key="entry"):
    """A role was assumed, or one of its sessions made a call. Derived from the audit trail about once a minute."""

    entry: str
    """Record key: `role-used/<name>`."""
    name: str
    used_at_ms: int
    region: str


class PolicyChanged(Event, topic="iam.directory", key="entry"):
    """The current state of a managed policy, which several roles and users can share."""

    entry: str
    """Record key: `policy/<name>`."""
    name: str
    policy_id: str
    """AWS's unique id (`ANPA…`)."""
    created_at_ms: int
    updated_at_ms: int
    document: str
    """Document of the default version (JSON)."""
    default_version: str = "v1"
    versions: dict[str, str] = msgspec.field(default_factory=dict)
    """Documents by version, including the default one."""
    version_count: int = 1
    """Number of versions that the policy has had. The next version gets the next number, even if older ones were
    deleted."""
    path: str = "/"
    description: str = ""
    tags: dict[str, str] = msgspec.field(default_factory=dict)
    deleted: bool = False
    idempotency_keys: dict[str, str] = msgspec.field(default_factory=dict)
    """By version: identifies the call of CreatePolicyVersion that created it."""


class TokenUsed(Event, topic="identity.tokens", key="token"):
    """A call requested a session with a single-use web identity token.

    Only the first call that uses a token gets one.
    """

    token: str
    """SHA-256 of issuer and `jti`."""
    call_id: str
    """The call that uses the token."""
    used_at_ms: int


class InstanceProfileChanged(Event, topic="iam.directory", key="entry"):
    """The current state of an instance profile, which assigns a role to instances."""

    entry: str
    """Record key: `instance-profile/<name>`."""
    name: str
    profile_id: str
    """AWS's unique id (`AIPA…`)."""
    created_at_ms: int
    role: str = ""
    """Name of its role; empty if it has none."""
    path: str = "/"
    tags: dict[str, str] = msgspec.field(default_factory=dict)
    deleted: bool = False


class InstanceProfileAssociated(Event, topic="iam.directory", key="entry"):
    """The instance profile of an instance was set or removed."""

    entry: str
    """Record key: `instance/<name>`."""
    instance: str
    profile: str
    profile_id: str
    """AWS's unique id of the profile. A later profile with the same name has another one."""
    associated_at_ms: int
    deleted: bool = False


class AgentCredentialChanged(Event, topic="iam.directory", key="entry"):
    """The credential of an instance's agent was created, replaced or revoked, in a system with several zones."""

    entry: str
    """Record key: `agent/<instance>`."""
    instance: str
    encrypted_secret: bytes
    """The hash of its token, encrypted with a key from the zones' secret; empty if it was revoked."""


class IamCallRecorded(Event, topic="iam.calls", key="call_id"):
    """A request for credentials or a change in IAM, allowed or denied. Contains no secrets."""

    call_id: str
    action: str
    """Name of the AWS action, for example AssumeRoleWithWebIdentity."""
    principal: str
    """The caller: an ARN-like name for a web identity, or `operator`."""
    resource: str
    """The affected resource: a role's ARN or an issuer's URL."""
    called_at_ms: int
    access_key_id: str = ""
    """Access key id of the issued session; empty if none was issued."""
    session_name: str = ""
    issuer: str = ""
    """Issuer in the token. Verified only if `error_code` is empty."""
    subject: str = ""
    audience: str = ""
    error_code: str = ""
    """Empty if the call was allowed."""
    error_message: str = ""
    service: str = "sts"
    """`sts`, `iam`, or `ec2` for changes of an instance's profile."""
    source_ip: str = ""
    caller_key_id: str = ""
    """Access key that signed the call."""
    parameters: dict[str, str] = msgspec.field(default_factory=dict)
    """Parameters of a change: names, ARNs, statuses; never documents or secrets."""
