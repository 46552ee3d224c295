"""Current state of users, groups, roles, policies and issuers, built from events in `iam.directory`.

Each entity keeps the event from which it was created. To change an entity, the new event is a copy of that event with
some fields replaced.
"""

from __future__ import annotations

import collections
import functools
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol
from urllib.parse import urlsplit

import structlog

from sixfold.files.lock import FileLock
from sixfold.gateway.aws import account
from sixfold.network import addresses
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold.supervisor import control
from sixfold_events import Event
from sixfold_events.types.iam import (
    AccessKeyChanged,
    AccessKeyUsed,
    AgentCredentialChanged,
    GroupChanged,
    InstanceProfileAssociated,
    InstanceProfileChanged,
    IssuerRegistered,
    PolicyChanged,
    RoleDefined,
    RoleUsed,
    UserChanged,
)
from sixfold_functions.iam import aws_policies
from sixfold_functions.iam.tokens import oidc
from sixfold_functions.shared.policy import document, trust_policy

ACCOUNT = account.ACCOUNT
"""Number of the only account, to which everything belongs."""
ROOT_ARN = f"arn:aws:iam::{ACCOUNT}:root"
SESSION_S_MIN = 900
SESSION_S_MAX = 43_200
SESSION_S_DEFAULT = 3600
"""Limits of DurationSeconds, as in AWS's STS API reference."""
AUDIENCES_MAX = 100
"""The same limit as AWS's for client ids of a provider."""
SINGLE_USE_TAG = "sixfold:once"
"""Tag of an issuer. If its value is `true`, each token of the issuer can be used for one session only
(`sts/service.py`)."""
ATTACHED = "PermissionsPolicy"
BOUNDARY = "PermissionsBoundary"
"""The usages of a managed policy, as in AWS's `PolicyUsageFilter`."""

LOOPBACK = ("127.0.0.1", "::1", "localhost")
"""Hosts from which keys may be fetched over http."""
_NAME = re.compile(r"[\w+=,.@-]{1,128}\Z", re.ASCII)
_ROLE_NAME = re.compile(r"[\w+=,.@-]{1,64}\Z", re.ASCII)
_PATH = re.compile(r"/([!-~]{1,510}/)?\Z", re.ASCII)
_URL = re.compile(r"https?://[!-~]{1,250}\Z", re.ASCII)
_RESERVED = frozenset({"aws", "iam", "kms", "sts"})


class InvalidEntryError(ValueError):
    """A user, role, policy or other IAM entity is invalid or missing. The message has the details."""


class NamedPolicy(NamedTuple):
    """A parsed policy with the name by which `sixfold iam policies explain` refers to it."""

    label: str
    policy: document.Policy


class Role(NamedTuple):
    """A role with its parsed policies."""

    event: RoleDefined
    trust: document.Policy
    inline: tuple[NamedPolicy, ...]

    @property
    def name(self) -> str:
        """Name of the role."""
        return self.event.name

    @property
    def arn(self) -> str:
        """The ARN, including the path."""
        return format_role_arn(self.name, self.event.path)

    @property
    def unique_id(self) -> str:
        """Unique id (`AROA…`), which is never reused."""
        return self.event.role_id

    @property
    def session_s_max(self) -> int:
        """Maximum duration of a session in seconds."""
        return self.event.session_s_max


class User(NamedTuple):
    """A user with its parsed policies."""

    event: UserChanged
    inline: tuple[NamedPolicy, ...]

    @property
    def name(self) -> str:
        """Name of the user."""
        return self.event.name

    @property
    def arn(self) -> str:
        """The ARN, including the path."""
        return format_user_arn(self.name, self.event.path)

    @property
    def unique_id(self) -> str:
        """Unique id (`AIDA…`), which is never reused."""
        return self.event.user_id


class Group(NamedTuple):
    """A group with its parsed policies."""

    event: GroupChanged
    inline: tuple[NamedPolicy, ...]

    @property
    def name(self) -> str:
        """Name of the group."""
        return self.event.name

    @property
    def arn(self) -> str:
        """The ARN, including the path."""
        return format_group_arn(self.name, self.event.path)

    @property
    def unique_id(self) -> str:
        """Unique id (`AGPA…`), which is never reused."""
        return self.event.group_id


class ManagedPolicy(NamedTuple):
    """A parsed managed policy."""

    event: PolicyChanged
    policy: document.Policy

    @property
    def arn(self) -> str:
        """The ARN, including the path."""
        if self.event.policy_id == AWS_POLICY_ID:
            return f"{aws_policies.PREFIX}{self.event.path}{self.event.name}"
        return format_policy_arn(self.event.name, self.event.path)


AWS_POLICY_ID = "ANPAAWSMANAGEDPOLICY0"
"""Id of all policies of AWS. Their real ids are not needed."""


@functools.lru_cache(maxsize=256)
def _load_aws_policy(arn: str) -> ManagedPolicy | None:
    """Returns the managed policy that AWS publishes under `arn`, or None.

    The policy may use condition keys of AWS services that Sixfold does not have. These keys are never set in a request.
    """
    aws_policy = aws_policies.find(arn)
    return (
        None if aws_policy is None else ManagedPolicy(to_policy_event(aws_policy), document.parse(aws_policy.document))
    )


def to_policy_event(aws_policy: aws_policies.AwsPolicy) -> PolicyChanged:
    """Returns a policy of AWS in the form in which the account's own managed policies are stored."""
    return PolicyChanged(
        entry="",
        name=aws_policy.name,
        policy_id=AWS_POLICY_ID,
        created_at_ms=0,
        updated_at_ms=0,
        document=aws_policy.document,
        versions={aws_policy.version: aws_policy.document},
        default_version=aws_policy.version,
        path=aws_policy.path,
    )


class _EntityEvent(Protocol):
    """An event that creates, replaces or deletes an entity."""

    @property
    def deleted(self) -> bool: ...


def _replace[T, E: _EntityEvent](entities: dict[str, T], key: str, event: E, parse: Callable[[E], T]) -> None:
    """Replaces or deletes the entity `key`. The old version is removed even if `parse` raises an error."""
    entities.pop(key, None)
    if not event.deleted:
        entities[key] = parse(event)


def _store[E: _EntityEvent](events: dict[str, E], key: str, event: E) -> None:
    """As `_replace`, for an entity that is stored as its event."""
    _replace(events, key, event, lambda event: event)


def _get_entry(event: object) -> str:
    """Returns the record key of an event in `iam.directory`, such as `user/alice`."""
    return str(getattr(event, "entry", ""))


@dataclass
class Directory:
    """The current IAM users, groups, roles, policies, access keys and token issuers, held in memory."""

    issuers: dict[str, oidc.Issuer] = field(default_factory=dict)
    registrations: dict[str, IssuerRegistered] = field(default_factory=dict)
    roles: dict[str, Role] = field(default_factory=dict)
    users: dict[str, User] = field(default_factory=dict)
    groups: dict[str, Group] = field(default_factory=dict)
    invalid_groups: dict[str, GroupChanged] = field(default_factory=dict)
    """Groups with a policy that this version cannot read."""
    keys: dict[str, AccessKeyChanged] = field(default_factory=dict)
    used: dict[str, AccessKeyUsed] = field(default_factory=dict)
    role_uses: dict[str, RoleUsed] = field(default_factory=dict)
    """Last uses by the role's name."""
    managed: dict[str, ManagedPolicy] = field(default_factory=dict)
    """Managed policies by ARN."""
    profiles: dict[str, InstanceProfileChanged] = field(default_factory=dict)
    instances: dict[str, InstanceProfileAssociated] = field(default_factory=dict)
    """Instance profile assignments by instance."""
    agent_secrets: dict[str, bytes] = field(default_factory=dict)
    """By instance; see `agent_credentials.py`."""
    changes: int = 0
    """Number of applied events that can change an authorization decision. If it has increased, cached decisions are
    invalid."""
    versions: collections.Counter[str] = field(default_factory=collections.Counter)
    """Number of applied events by record key."""

    def apply(self, event: object) -> None:
        """Updates the known users, roles, policies and other IAM entities from an event.

        If the event is invalid, removes the old version of its entity and raises InvalidEntryError.
        """
        if isinstance(event, AccessKeyUsed):
            self.used[event.access_key_id] = event
            return
        if isinstance(event, RoleUsed):
            # Each partition of the audit trail reports its own last use.
            known_use = self.role_uses.get(event.name, event)
            self.role_uses[event.name] = max(event, known_use, key=lambda use: use.used_at_ms)
            return
        self.changes += 1
        vars(self).pop("holders", None)
        self.versions[_get_entry(event)] += 1
        match event:
            case IssuerRegistered():
                self.registrations.pop(event.url, None)  # an invalid issuer must not stay registered
                _replace(self.issuers, event.url, event, parse_issuer)
                _store(self.registrations, event.url, event)
            case RoleDefined():
                _replace(self.roles, event.name, event, parse_role)
            case UserChanged():
                _replace(self.users, event.name, event, parse_user)
            case GroupChanged():
                self.invalid_groups[event.name] = event  # stays if the next line fails
                _replace(self.groups, event.name, event, parse_group)
                del self.invalid_groups[event.name]
            case PolicyChanged():
                _replace(self.managed, format_policy_arn(event.name, event.path), event, parse_managed_policy)
            case AccessKeyChanged():
                _store(self.keys, event.access_key_id, event)
            case InstanceProfileChanged():
                _store(self.profiles, event.name, event)
            case InstanceProfileAssociated():
                _store(self.instances, event.instance, event)
            case AgentCredentialChanged():
                self.agent_secrets[event.instance] = event.encrypted_secret

    @functools.cached_property
    def holders(self) -> Mapping[tuple[str, str], Sequence[User | Group | Role]]:
        """Those who have a managed policy, by its ARN and its usage: `ATTACHED` or `BOUNDARY`."""
        entities: list[User | Group | Role] = [*self.users.values(), *self.groups.values(), *self.roles.values()]
        holders = collections.defaultdict(list)
        for entity in entities:
            for arn in entity.event.attached:
                holders[arn, ATTACHED].append(entity)
            if not isinstance(entity, Group) and entity.event.boundary:
                holders[entity.event.boundary, BOUNDARY].append(entity)
        return dict(holders)

    def find_managed_policy(self, arn: str) -> ManagedPolicy | None:
        """Returns a managed policy of the account or of AWS, or None."""
        return self.managed.get(arn) or _load_aws_policy(arn)

    def get_policies(self, entity: Role | User) -> list[NamedPolicy]:
        """Returns all policies that apply to a role or user. Raises InvalidEntryError if one is missing.

        A missing policy might contain a deny, so no decision is possible without it.
        """
        for name, invalid_group in self.invalid_groups.items():
            if isinstance(entity, User) and entity.name in invalid_group.members:
                raise InvalidEntryError(
                    f"the group {name} has a policy that this version cannot read, so nothing is allowed; create the "
                    "group again, or run the version of Sixfold that wrote it"
                )
        groups = self.get_groups(entity.name) if isinstance(entity, User) else []
        return [
            *entity.inline,
            *self.resolve_attached(entity.event.attached),
            *(
                NamedPolicy(f"{label} of group {group.name}", policy)
                for group in groups
                for label, policy in (*group.inline, *self.resolve_attached(group.event.attached))
            ),
        ]

    def get_boundary(self, entity: Role | User) -> NamedPolicy | None:
        """Returns the permissions boundary of a role or user, or None.

        Raises InvalidEntryError if the boundary's policy is missing.
        """
        return next(self.resolve_attached([entity.event.boundary])) if entity.event.boundary else None

    def get_groups(self, user: str) -> list[Group]:
        """Returns the groups of a user, sorted by name."""
        return sorted(
            (group for group in self.groups.values() if user in group.event.members), key=lambda group: group.name
        )

    def resolve_attached(self, arns: list[str] | tuple[str, ...]) -> Iterator[NamedPolicy]:
        """Yields the managed policy for each ARN in `arns`. Raises InvalidEntryError if a policy does not exist."""
        for arn in arns:
            managed = self.find_managed_policy(arn)
            if managed is None:
                raise InvalidEntryError(
                    f"the managed policy {arn} does not exist; until it is created or detached, nothing is allowed"
                )
            yield NamedPolicy(arn, managed.policy)

    def find_principal_id(self, arn: str) -> str | None:
        """Returns the unique id of the role or user with this ARN; for a session, that of its role.

        Returns an empty string for a principal without a unique id (the account, a federated user), and None if the
        principal does not exist.
        """
        resource = arn.split(":", 5)[-1]
        kind, _, name = resource.partition("/")
        if kind == "assumed-role":
            role = self.roles.get(name.partition("/")[0])
            return None if role is None else role.unique_id
        if kind not in ("role", "user"):
            return ""
        entities: Mapping[str, Role | User] = self.roles if kind == "role" else self.users
        entity = entities.get(name.rpartition("/")[2])
        return None if entity is None or entity.arn != arn else entity.unique_id

    def get_access_keys(self, user: str) -> list[AccessKeyChanged]:
        """Returns the access keys of a user, oldest first."""
        user_keys = [key for key in self.keys.values() if key.user == user]
        return sorted(user_keys, key=lambda key: (key.created_at_ms, key.access_key_id))


def format_role_arn(name: str, path: str = "/") -> str:
    """Returns `arn:aws:iam::…:role/NAME`."""
    return f"arn:aws:iam::{ACCOUNT}:role{path}{name}"


def format_user_arn(name: str, path: str = "/") -> str:
    """Returns `arn:aws:iam::…:user/NAME`."""
    return f"arn:aws:iam::{ACCOUNT}:user{path}{name}"


def format_group_arn(name: str, path: str = "/") -> str:
    """Returns `arn:aws:iam::…:group/NAME`."""
    return f"arn:aws:iam::{ACCOUNT}:group{path}{name}"


def format_policy_arn(name: str, path: str = "/") -> str:
    """Returns `arn:aws:iam::…:policy/NAME`."""
    return f"arn:aws:iam::{ACCOUNT}:policy{path}{name}"


def format_profile_arn(name: str, path: str = "/") -> str:
    """Returns `arn:aws:iam::…:instance-profile/NAME`."""
    return f"arn:aws:iam::{ACCOUNT}:instance-profile{path}{name}"


def parse_issuer(event: IssuerRegistered) -> oidc.Issuer:
    """Validates the event that registers an OIDC token issuer, and returns the issuer. Raises InvalidEntryError."""
    if not _URL.match(event.url) or trust_policy.to_issuer_key(event.url) in _RESERVED:
        raise InvalidEntryError(
            f"issuer {event.url!r}: expected an http or https URL that is identical to the `iss` of its tokens"
        )
    if len(event.audiences) > AUDIENCES_MAX or not all(event.audiences):
        raise InvalidEntryError(f"issuer {event.url}: expected 1 to {AUDIENCES_MAX} audiences, none empty")
    if not event.jwks:
        if problem := find_issuer_url_problem(event.url):
            raise InvalidEntryError(f"issuer {event.url}: {problem}")
        return oidc.Issuer(event.url, tuple(event.audiences), oidc.KeySet(()), fetched=True, once=_is_single_use(event))
    if not event.audiences:
        raise InvalidEntryError(f"issuer {event.url}: expected 1 to {AUDIENCES_MAX} audiences, none empty")
    try:
        return oidc.Issuer(event.url, tuple(event.audiences), oidc.parse_jwks(event.jwks), once=_is_single_use(event))
    except oidc.MalformedKeySetError as error:
        raise InvalidEntryError(f"issuer {event.url}: {error}") from error


def _is_single_use(event: IssuerRegistered) -> bool:
    return event.tags.get(SINGLE_USE_TAG) == "true"


def find_issuer_url_problem(url: str) -> str | None:
    """Returns why public keys may not be fetched from the OIDC issuer at `url`, or None if the URL is acceptable."""
    try:
        parts = urlsplit(url)
    except ValueError as error:
        return f"this is not a valid URL ({error}); expected https://HOST/PATH"
    if parts.query or parts.fragment or parts.username or parts.password or not addresses.has_valid_address(url):
        return "its keys cannot be fetched from this URL; expected https://HOST/PATH without query, fragment and user"
    if parts.scheme != "https" and parts.hostname not in LOOPBACK:
        return "keys are fetched over https only (http is allowed on this machine); use https, or register the issuer with its keys"
    return None


def format_issuer_arn(url: str) -> str:
    """Returns `arn:aws:iam::…:oidc-provider/HOST/PATH`."""
    return f"arn:aws:iam::{ACCOUNT}:oidc-provider/{trust_policy.to_issuer_key(url)}"


def parse_role(event: RoleDefined) -> Role:
    """Validates a role and parses its policies. Raises InvalidEntryError."""
    if not _ROLE_NAME.match(event.name):
        raise InvalidEntryError(f"role name is {event.name!r}; expected 1 to 64 letters, digits or +=,.@_-")
    label = f"role {event.name}"
    if not _PATH.match(event.path):
        raise InvalidEntryError(f"{label}: path {event.path!r}, expected / or /…/")
    if not SESSION_S_MIN <= event.session_s_max <= SESSION_S_MAX:
        raise InvalidEntryError(
            f"{label}: sessions of {event.session_s_max} s, expected {SESSION_S_MIN} to {SESSION_S_MAX}"
        )
    try:
        trust = trust_policy.parse(event.trust_policy)
    except document.MalformedPolicyError as error:
        raise InvalidEntryError(f"{label}: trust policy: {error}") from error
    return Role(event, trust, _parse_inline(label, event.policies))


def parse_user(event: UserChanged) -> User:
    """Validates a user and parses its policies. Raises InvalidEntryError."""
    if not _NAME.match(event.name) or len(event.name) > 64 or not _PATH.match(event.path):
        raise InvalidEntryError(f"user {event.path}{event.name}: expected 1 to 64 letters, digits or any of +=,.@_-")
    return User(event, _parse_inline(f"user {event.name}", event.policies))


def parse_group(event: GroupChanged) -> Group:
    """Validates a group and parses its policies. Raises InvalidEntryError."""
    if not _NAME.match(event.name) or not _PATH.match(event.path):
        raise InvalidEntryError(f"group {event.path}{event.name}: expected 1 to 128 letters, digits or any of +=,.@_-")
    return Group(event, _parse_inline(f"group {event.name}", event.policies))


def parse_managed_policy(event: PolicyChanged) -> ManagedPolicy:
    """Validates and parses a managed policy. Raises InvalidEntryError."""
    if not _NAME.match(event.name) or not _PATH.match(event.path):
        raise InvalidEntryError(f"policy {event.path}{event.name}: expected 1 to 128 letters, digits or any of +=,.@_-")
    return ManagedPolicy(event, _parse_permission(f"policy {event.name}", event.document))


def _parse_inline(label: str, policies: Mapping[str, str]) -> tuple[NamedPolicy, ...]:
    return tuple(
        NamedPolicy(name, _parse_permission(f"{label}: permission policy {name}", text))
        for name, text in policies.items()
    )


def _parse_permission(label: str, text: str) -> document.Policy:
    try:
        return document.parse_permission_policy(text)
    except document.MalformedPolicyError as error:
        raise InvalidEntryError(f"{label}: {error}") from error


FRESH_S = 0.25
"""Maximum age in seconds of the data on which a decision is based. Before a request is denied, the latest data is
read."""


class DirectoryView:
    """Keeps this process's copy of the IAM users, roles and policies up to date with the topic `iam.directory`."""

    def __init__(self, process: Process) -> None:
        self.directory = Directory()
        self.on_ssh_key: list[Callable[[], None]] = []
        """Called when this process reads the state of a user who has an SSH key."""
        self._follower = process.create_topic_view("iam.directory", self._apply)

    def _apply(self, event: object) -> None:
        self.directory.apply(event)
        if isinstance(event, UserChanged) and event.ssh_keys:
            for callback in self.on_ssh_key:
                callback()

    async def read_current(self, *, age_s_max: float = 0.0) -> Directory:
        """Returns the IAM users, roles and policies. The data is at most `age_s_max` seconds old."""
        await self._follower.catch_up(age_s_max=age_s_max)
        return self.directory

    async def close(self) -> None:
        """Stops reading the topic `iam.directory`."""
        await self._follower.close()


def open_directory(process: Process) -> DirectoryView:
    """Creates this process's view of IAM's users, roles and policies. Pass this function to `process.resources.get`."""
    return DirectoryView(process)


async def read_directory(process: Process, *, age_s_max: float = 0.0) -> Directory:
    """Returns the IAM users, roles and policies, at most `age_s_max` seconds old. Raises BusError."""
    directory_view = await process.resources.get(open_directory)
    return await directory_view.read_current(age_s_max=age_s_max)


def create_change_lock(process: Process) -> FileLock:
    """Returns the lock that orders the changes of users, roles and policies on this machine."""
    return FileLock(process.data_dir / control.DIRECTORY / "identity.iam.lock")


async def publish_changes(
    process: Process, publisher: Publisher, changes: Sequence[Event], versions: Mapping[str, int]
) -> list[str]:
    """Publishes `changes` and reads them back. Logs and returns the entries that another process has changed meanwhile.

    `versions` is a copy of `Directory.versions` from when the changes were decided. Raises BusError.
    """
    for change in changes:
        await publisher.publish(change)
    directory = await read_directory(process)
    own_counts = collections.Counter(_get_entry(change) for change in changes)
    conflicts = [
        entry
        for entry, own_count in own_counts.items()
        if directory.versions[entry] > versions.get(entry, 0) + own_count
    ]
    if conflicts:
        structlog.get_logger().error(
            "two processes changed the same IAM entity at the same time, so one change may be lost; check the entity",
            action="iam.change.conflict",
            entries=conflicts,
        )
    return conflicts
