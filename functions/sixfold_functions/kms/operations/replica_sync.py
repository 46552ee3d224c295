"""Multi-Region keys: what a primary key and its replicas share, and how changes are propagated.

Each region has its own record of the key, with its own policy, tags, aliases, grants and state. Id, spec, key material
and rotation are those of the primary key. Imported key material is an exception: its owner must import it in each
region.

Source: AWS KMS Developer Guide, "Multi-Region keys in AWS KMS", "Importing key material into multi-Region keys".
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from sixfold_events.types.kms import KeyChanged
from sixfold_functions.kms.access.call import Change
from sixfold_functions.kms.keys import key_store
from sixfold_functions.kms.keys.key_store import KeyStore, MaterialInfo

PRIMARY = "PRIMARY"
REPLICA = "REPLICA"
PENDING_REPLICA_DELETION = "PendingReplicaDeletion"
"""State of a primary key that waits for the deletion of its last replica. Its own waiting period starts after that."""


def propagate(store: KeyStore, changes: Sequence[Change]) -> list[Change]:
    """Returns `changes`, and the changes that they cause to the same multi-Region keys in other regions."""
    by_entry = {change.entry: change for change in changes}

    def get_key(region: str, key_id: str) -> KeyChanged | None:
        changed = by_entry.get(key_store.record_key(region, f"key/{key_id}"))
        return changed if isinstance(changed, KeyChanged) else store.get_region(region).keys.get(key_id)

    for change in _filter_key_changes(by_entry):
        deleted = store.get_region(change.region).keys.get(change.key_id) if change.state == key_store.DELETED else None
        if deleted is not None and deleted.multi_region == REPLICA:
            primary = get_key(deleted.primary_region, deleted.key_id)
            if primary is not None and primary.state != key_store.DELETED:
                by_entry[primary.entry] = _without_replica(primary, deleted.region, change.deletion_at_ms)
    for primary in _filter_key_changes(by_entry):
        for region in primary.replica_regions if primary.multi_region == PRIMARY else ():
            replica = get_key(region, primary.key_id)
            if replica is not None and replica.state != key_store.DELETED:
                synced = sync_replica(replica, primary)
                if synced != replica:
                    by_entry[replica.entry] = synced
    return list(by_entry.values())


def _filter_key_changes(changes: Mapping[str, Change]) -> list[KeyChanged]:
    return [change for change in changes.values() if isinstance(change, KeyChanged)]


def _without_replica(primary: KeyChanged, region: str, now_ms: int) -> KeyChanged:
    """Returns the primary key without its replica in `region`.

    If this was the last replica and the primary key is to be deleted, its own waiting period starts.
    """
    regions = [name for name in primary.replica_regions if name != region]
    updated = replace(primary, replica_regions=regions)
    if regions or primary.state != PENDING_REPLICA_DELETION:
        return updated
    return replace(updated, state="PendingDeletion", deletion_at_ms=now_ms + primary.deletion_days * key_store.DAY_MS)


def sync_replica(replica: KeyChanged, primary: KeyChanged) -> KeyChanged:
    """Returns the multi-Region key `replica`, updated with the properties and key material that `primary` shares."""
    external = primary.origin == key_store.EXTERNAL
    versions = {
        version: replica.versions.get(version) or primary.versions[version]
        for version in primary.version_metadata
        if version in (replica.versions if external else primary.versions)
    }
    synced = replace(
        replica,
        versions=versions,
        current_version=primary.current_version,
        version_metadata=primary.version_metadata,
        root_id=primary.root_id,
        public_key=primary.public_key,
        rotation_days=primary.rotation_days,
        rotates_at_ms=primary.rotates_at_ms,
        multi_region=REPLICA,
        primary_region=primary.region,
        replica_regions=primary.replica_regions,
    )
    if not external:
        return synced
    for version in primary.version_metadata:
        # The owner imports and deletes material, and sets its expiration, in each region separately.
        replica_metadata = (
            key_store.get_version_metadata(replica, version) if version in replica.version_metadata else MaterialInfo(0)
        )
        metadata = replace(
            key_store.get_version_metadata(primary, version),
            ends_ms=replica_metadata.ends_ms,
            description=replica_metadata.description,
        )
        synced = key_store.with_version_metadata(
            synced, version, replace(metadata, lost_epoch=replica_metadata.lost_epoch)
        )
    return synced


def list_regions_missing_version(store: KeyStore, primary: KeyChanged, version: str) -> list[str]:
    """Returns the regions in which the replica of the key `primary` still lacks this version of the key material."""
    replicas = {region: store.get_region(region).keys.get(primary.key_id) for region in primary.replica_regions}
    return [region for region, key in replicas.items() if key is not None and version not in key.versions]
