"""State of all keys, aliases and grants, and the encryption of key material. Does no I/O.

The state is built from the events in `kms.keys`. Key material in these events is always encrypted with a domain key,
which is stored in the root key file. The encryption context contains the key and version, so that material cannot be
moved to another key. Each region has its own keys; a multi-Region key has the same id and material in several regions.
"""

from __future__ import annotations

import copy
import hmac
import json
import re
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from sixfold.gateway.aws import account
from sixfold_events.types.kms import AliasChanged, GrantChanged, KeyChanged, KeyUsed
from sixfold_functions.kms.crypto import ciphertext
from sixfold_functions.shared.root_key.file_format import DomainKeys

ACCOUNT = account.ACCOUNT
REGION = account.REGION
DAY_MS = 24 * 3600 * 1000
CIPHERS_MAX = 1_000
"""Number of decrypted key versions in the cache. The oldest are removed first."""
DELETED = "Deleted"
"""State of a deleted key."""

REGIONS = re.compile(rf"({REGION}|[a-z]{{2,8}}(-[a-z0-9]{{1,12}}){{1,4}})\Z", re.ASCII)
"""Valid region names. With others, the ids of entries in different regions could be identical."""
ALIAS = re.compile(r"alias/[a-zA-Z0-9/_-]{1,250}\Z", re.ASCII)


class KeyLookup(NamedTuple):
    """Result of looking up a key id, alias or ARN."""

    key: KeyChanged | None
    arn: str
    """ARN of the key. If it does not exist, the ARN that the caller meant."""
    alias: str
    """The alias that the caller used; empty for a key id."""


def format_arn_prefix(region: str) -> str:
    """Returns the common prefix of the ARNs of a region's keys and aliases."""
    return f"arn:aws:kms:{region}:{ACCOUNT}:"


def format_key_arn(key: KeyChanged) -> str:
    """Returns the ARN of a key."""
    return f"{format_arn_prefix(key.region)}key/{key.key_id}"


def record_key(region: str, name: str) -> str:
    """Returns the Kafka record key under which a KMS key, alias or grant is stored in the topic `kms.keys`.

    For a KMS key, `name` is `key/<id>`.
    """
    return name if region == REGION else f"{region}/{name}"


@dataclass
class Region:
    """Keys, aliases and grants of a region."""

    name: str = REGION
    keys: dict[str, KeyChanged] = field(default_factory=dict)
    aliases: dict[str, AliasChanged] = field(default_factory=dict)
    grants: dict[str, dict[str, GrantChanged]] = field(default_factory=dict)
    """By key id, then by grant id, in the order of their creation."""
    by_version: dict[str, str] = field(default_factory=dict)
    """Maps version ids to key ids."""
    uses: dict[str, KeyUsed] = field(default_factory=dict)
    """Last use by key id."""
    lost_epoch: int = 0
    """Newest epoch whose domain key encrypted key material that was since deleted; 0 if there is none."""

    def apply(self, event: KeyChanged | AliasChanged | GrantChanged | KeyUsed) -> None:
        """Updates the region's keys, aliases or grants with an event of the topic `kms.keys`."""
        match event:
            case KeyChanged() if event.state == DELETED:
                self.lost_epoch = max(self.lost_epoch, event.deleted_epoch)
                self.keys.pop(event.key_id, None)
                self.grants.pop(event.key_id, None)
                self.uses.pop(event.key_id, None)
                for alias in [name for name, alias_event in self.aliases.items() if alias_event.key_id == event.key_id]:
                    del self.aliases[alias]
            case KeyChanged():
                before = self.keys.get(event.key_id, event).versions
                lost = [parse_epoch(before[version]) for version in before.keys() - event.versions.keys()]
                if event.origin == EXTERNAL:  # compaction may have removed the record from before the loss
                    lost += [get_version_metadata(event, version).lost_epoch for version in event.version_metadata]
                self.lost_epoch = max([self.lost_epoch, *lost])
                self.keys[event.key_id] = event
                self.by_version.update(dict.fromkeys(event.versions, event.key_id))
            case AliasChanged() if not event.key_id:
                self.aliases.pop(event.alias, None)
            case AliasChanged():
                self.aliases[event.alias] = event
            case GrantChanged() if event.retired:
                self.grants.get(event.key_id, {}).pop(event.grant_id, None)
            case GrantChanged():
                self.grants.setdefault(event.key_id, {})[event.grant_id] = event
            case KeyUsed():
                self.uses[event.key_id] = event

    def copy_region(self) -> Region:
        """Returns a copy to which events can be applied without changing this region."""
        region = Region(**{name: copy.copy(value) for name, value in vars(self).items()})
        region.grants = {key_id: dict(grants) for key_id, grants in self.grants.items()}
        return region

    def find(self, key_ref: str) -> KeyLookup:
        """Looks up a KMS key of this region. `key_ref` is a key id, an alias or an ARN."""
        prefix = format_arn_prefix(self.name)
        local = key_ref.removeprefix(prefix)
        if local.startswith("alias/"):
            alias = self.aliases.get(local)
            key = self.keys.get(alias.key_id) if alias else find_aws_key(self.name, AWS_ALIASES.get(local, ""))
            return KeyLookup(key, format_key_arn(key) if key else prefix + local, local)
        key_id = local.removeprefix("key/") if local != key_ref else local
        key = self.keys.get(key_id) or find_aws_key(self.name, key_id)
        return KeyLookup(key, format_key_arn(key) if key else f"{prefix}key/{local.removeprefix('key/')}", "")

    def find_by_version(self, version_id: bytes) -> KeyChanged | None:
        """Returns the KMS key that has the key material version `version_id`, or None."""
        return self.keys.get(self.by_version.get(version_id.hex(), ""))

    def list_aliases(self, key_id: str) -> tuple[str, ...]:
        """Returns all aliases of a key, sorted."""
        return tuple(sorted(alias for alias, alias_event in self.aliases.items() if alias_event.key_id == key_id))


# Keys of AWS's own services. Infrastructure code looks them up by alias. Here they can only be described, as a customer
# of AWS can only use them through a service.

AWS_SERVICES = (
    "backup",
    "dynamodb",
    "ebs",
    "elasticfilesystem",
    "lambda",
    "rds",
    "s3",
    "secretsmanager",
    "sns",
    "sqs",
    "ssm",
)
AWS_ALIASES = {
    f"alias/aws/{name}": str(uuid.uuid5(uuid.NAMESPACE_DNS, f"{name}.amazonaws.com")) for name in AWS_SERVICES
}
"""Maps the alias of each AWS service's key to the key id."""
AWS_KEYS = frozenset(AWS_ALIASES.values())
_AWS_POLICY = json.dumps(
    {
        "Version": "2012-10-17",
        "Statement": [
            {
                "Effect": "Allow",
                "Principal": {"AWS": f"arn:aws:iam::{ACCOUNT}:root"},
                "Action": ["kms:Describe*", "kms:Get*", "kms:List*"],
                "Resource": "*",
            }
        ],
    }
)


def find_aws_key(region: str, key_id: str) -> KeyChanged | None:
    """Returns the key of an AWS service, or None if there is none with this id."""
    if key_id not in AWS_KEYS:
        return None
    return KeyChanged(
        entry="",
        key_id=key_id,
        versions={},
        current_version="",
        root_id="",
        created_at_ms=0,
        region=region,
        policy=_AWS_POLICY,
        description="Key of an AWS service, which does not exist here",
    )


def list_aws_aliases(region: str) -> list[AliasChanged]:
    """Returns the aliases of the keys of AWS services."""
    return [
        AliasChanged(entry="", alias=alias, key_id=key_id, changed_at_ms=0, created_at_ms=0, region=region)
        for alias, key_id in AWS_ALIASES.items()
    ]


class KeyStore:
    """The KMS keys, aliases and grants of all regions, held in memory."""

    def __init__(self) -> None:
        self.changes = 0
        """Number of applied events that can change an authorization decision. If it has increased, cached decisions are
        invalid."""
        self._regions: dict[str, Region] = {}

    def get_region(self, region: str) -> Region:
        """Returns the keys, aliases and grants of a region; an empty Region if it has none."""
        return self._regions.get(region) or Region(region)

    def apply(self, event: object) -> None:
        """Updates the keys, aliases or grants with an event of the topic `kms.keys`."""
        if isinstance(event, KeyChanged | AliasChanged | GrantChanged | KeyUsed):
            self.changes += not isinstance(event, KeyUsed)
            self._regions.setdefault(event.region, Region(event.region)).apply(event)

    def has_result(self, change: KeyChanged | AliasChanged | GrantChanged) -> bool:
        """Returns whether the key, alias or grant is in the state that `change` gives it."""
        region = self.get_region(change.region)
        match change:
            case KeyChanged():
                return region.keys.get(change.key_id) == (None if change.state == DELETED else change)
            case AliasChanged():
                return region.aliases.get(change.alias) == (change if change.key_id else None)
            case GrantChanged():
                return region.grants.get(change.key_id, {}).get(change.grant_id) == (None if change.retired else change)

    def with_events(self, events: Iterable[object]) -> KeyStore:
        """Returns a copy of this store with `events` applied."""
        store = KeyStore()
        store._regions = {name: region.copy_region() for name, region in self._regions.items()}
        for event in events:
            store.apply(event)
        return store

    def list_regions(self) -> list[Region]:
        """Returns the regions that have or had keys."""
        return list(self._regions.values())

    def iter_keys(self) -> Iterator[KeyChanged]:
        """Yields the keys of all regions."""
        for region in self._regions.values():
            yield from region.keys.values()

    @property
    def lost_epoch(self) -> int:
        """Returns the highest epoch in which key material was encrypted that has since been deleted, or 0.

        An epoch is the number of a domain key. Domain keys are KMS's internal keys that encrypt stored key material.
        """
        return max((region.lost_epoch for region in self._regions.values()), default=0)

    def list_root_ids(self) -> set[str]:
        """Returns the ids of the root keys with which key material is encrypted."""
        return {key.root_id for region in self._regions.values() for key in region.keys.values()}


def wrap(domain: DomainKeys, key_id: str, version: str, material: bytes, entropy: Callable[[int], bytes]) -> bytes:
    """Encrypts key material with the newest domain key in `domain`, so that it can be stored in a topic."""
    return wrap_bytes(domain, material, _build_context(key_id, version), entropy)


def wrap_bytes(
    domain: DomainKeys, plaintext: bytes, context: Mapping[str, str], entropy: Callable[[int], bytes]
) -> bytes:
    """Encrypts data with the newest domain key in `domain`, so that it can be stored in a topic.

    Domain keys are KMS's internal keys that encrypt key material. The data becomes unreadable when its domain key is
    destroyed.
    """
    return ciphertext.seal(domain.key, domain.epoch.to_bytes(16, "big"), plaintext, context, entropy)


def unwrap(domain: DomainKeys, key: KeyChanged, version: str) -> bytes:
    """Decrypts the stored material of a key version with one of the domain keys, which encrypt all key material.

    Raises ciphertext.InvalidBlobError if the material belongs to another key, or if its domain key was destroyed.
    """
    return unwrap_bytes(domain, key.versions[version], _build_context(key.key_id, version))


def unwrap_bytes(domain: DomainKeys, wrapped: bytes, context: Mapping[str, str]) -> bytes:
    """Decrypts the bytes `wrapped`, which were encrypted with a domain key (a key that encrypts stored key material).

    Raises ciphertext.InvalidBlobError if that domain key was destroyed, or if the bytes or `context` are wrong.
    """
    epoch = parse_epoch(wrapped)
    domain_key = domain.key if epoch == domain.epoch else domain.older.get(epoch)
    if domain_key is None:
        raise ciphertext.InvalidBlobError
    return ciphertext.unseal(domain_key, wrapped, context)


def get_cipher(domain: DomainKeys, key: KeyChanged, version: str) -> ciphertext.Key:
    """Returns the cipher for a version of a symmetric key, from a cache if possible.

    Raises ciphertext.InvalidBlobError if the stored key material cannot be decrypted.
    """
    cache_key = key.versions[version], key.key_id, version
    cipher = None if domain.ciphers is None else domain.ciphers.get(cache_key)
    if cipher is None:
        cipher = ciphertext.Key(unwrap(domain, key, version))
        if domain.ciphers is not None:
            if len(domain.ciphers) >= CIPHERS_MAX:
                del domain.ciphers[next(iter(domain.ciphers))]
            domain.ciphers[cache_key] = cipher
    return cipher


def parse_epoch(wrapped: bytes) -> int:
    """Returns the number (epoch) of the domain key that encrypted the key material `wrapped`; 0 for invalid data."""
    try:
        return int.from_bytes(ciphertext.parse(wrapped)[0].version_id, "big")
    except ciphertext.InvalidBlobError:
        return 0


def _build_context(key_id: str, version: str) -> dict[str, str]:
    return {"sixfold:key": key_id, "sixfold:version": version}


# Versions of key material, and the import and deletion of imported material.
# Imported material can expire, be deleted and be imported again; the same bytes then have the same id. A key is usable
# only while all material that it has ever used is present. Material for the next rotation counts only after that
# rotation.
# Source: AWS KMS Developer Guide, "Importing key material", "Delete imported key material".

EXTERNAL = "EXTERNAL"
PENDING_IMPORT = "PendingImport"
_LABEL = b"sixfold kms imported material v1\0"


class MaterialInfo(msgspec.Struct, frozen=True):
    """Metadata of one version of key material: when and how it was created, and when it expires."""

    at_ms: int
    kind: str = ""
    """Rotation that created it: `AUTOMATIC` or `ON_DEMAND`; empty for the first version."""
    ends_ms: int = 0
    """When imported material expires; 0 if it does not."""
    description: str = ""
    waits: bool = False
    """Whether it was imported for the key's next rotation. It is not used before that."""
    lost_epoch: int = 0
    """Newest epoch of any imported material that the key lost while this version was current; 0 if there is none."""


def get_version_metadata(key: KeyChanged, version: str) -> MaterialInfo:
    """Returns the metadata of one version of a key's material, such as its creation time."""
    return msgspec.json.decode(key.version_metadata[version], type=MaterialInfo)


def with_version_metadata(key: KeyChanged, version: str, metadata: MaterialInfo) -> KeyChanged:
    """Returns a copy of `key` in which the metadata of one version of its key material is set to `metadata`."""
    return replace(key, version_metadata={**key.version_metadata, version: msgspec.json.encode(metadata).decode()})


def compute_material_id(secret: bytes, key_id: str, material: bytes) -> str:
    """Returns the id of imported key material. The same material in the same KMS key always gets the same id.

    The id stays stored after the material was deleted. It is an HMAC with `secret`, which is derived from the root key,
    so that the id cannot be used to guess weak material.
    """
    return hmac.digest(secret, _LABEL + key_id.encode() + b"\0" + material, "sha256")[:16].hex()


def find_pending_version(key: KeyChanged) -> str:
    """Returns the version of imported key material that waits for the next rotation of `key`, or an empty string."""
    return next((version for version in key.version_metadata if get_version_metadata(key, version).waits), "")


def has_all_versions(key: KeyChanged) -> bool:
    """Returns whether a KMS key still has every version of key material that it has ever used."""
    return bool(key.versions) and all(
        version in key.versions or get_version_metadata(key, version).waits for version in key.version_metadata
    )


def without_version(key: KeyChanged, version: str) -> KeyChanged:
    """Returns a copy of `key` without the imported material of `version`.

    If the key cannot work without that material, its state becomes PendingImport.
    """
    updated = replace(key, versions={name: wrapped for name, wrapped in key.versions.items() if name != version})
    current = get_version_metadata(key, key.current_version)
    lost_epoch = max(current.lost_epoch, parse_epoch(key.versions[version]))
    updated = with_version_metadata(updated, key.current_version, replace(current, lost_epoch=lost_epoch))
    if get_version_metadata(key, version).waits:
        if key.multi_region == "REPLICA":  # its primary key still waits for the material
            return updated
        remaining_metadata = {name: text for name, text in updated.version_metadata.items() if name != version}
        return replace(updated, version_metadata=remaining_metadata)
    if key.state not in ("Enabled", "Disabled"):
        return updated
    return replace(updated, state=PENDING_IMPORT)


def without_expired_material(key: KeyChanged, now_ms: int) -> KeyChanged:
    """Returns a copy of `key` without the imported key material that has expired, or `key` itself if none has."""
    if key.origin != EXTERNAL:
        return key
    for version in key.versions:
        if 0 < get_version_metadata(key, version).ends_ms <= now_ms:
            key = without_version(key, version)
    return key


def find_next_expiry_ms(key: KeyChanged) -> int:
    """Returns the earliest time at which imported material of `key` expires, in Unix milliseconds; 0 for never."""
    ends = (get_version_metadata(key, version).ends_ms for version in key.versions)
    return min((ends_ms for ends_ms in ends if ends_ms), default=0)
