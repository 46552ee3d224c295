"""Finds the revisions, uploads and statuses of deployments that are no longer needed."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence

from sixfold_events import Tombstone
from sixfold_events.types.deploy import DeployCatalogChanged, DeploymentChanged
from sixfold_functions.deploy import catalog, client, model, owners, settings
from sixfold_functions.deploy.entries import Upload
from sixfold_functions.deploy.revision import uploads
from sixfold_functions.shared.stores.content_store import Claim, Owner
from sixfold_functions.shared.stores.garbage_collection import Collection, Garbage

REVISIONS_MAX = 10
"""Number of a group's newest deployments whose artifacts are kept."""
HISTORY_MAX = 20_000
"""Number of deployments whose status is kept. An older one stays for as long as it keeps an artifact."""


async def find_garbage(collection: Collection) -> Garbage:
    """Returns the revisions, statuses and uploads that are no longer needed."""
    deployed = await _find_deployed_garbage(collection)
    uploaded = await _find_uploaded_garbage(collection)
    return Garbage(claims=[*deployed.claims, *uploaded.claims], tombstones=[*deployed.tombstones, *uploaded.tombstones])


async def _find_uploaded_garbage(collection: Collection) -> Garbage:
    """Returns the uploads that have expired, and the parts of multipart uploads that have ended."""
    process = collection.process
    contents = collection.get_claims(uploads.OWNER_KIND)
    parts = collection.get_claims(uploads.PARTS_OWNER_KIND)
    if not (contents or parts or (await catalog.read(process)).uploads):
        return Garbage()
    # The history may be empty, because an upload precedes the first deployment.
    history = await client.read_history(process)
    if history.deployments:
        history = await process.read_complete_view(DeploymentChanged.__event__.topic, client.History)
    deploy_catalog = await process.read_complete_view(catalog.STORE.topic.name, catalog.Catalog)
    expired = _select_expired(collection, deploy_catalog, history)
    remaining = [upload for upload in deploy_catalog.uploads.values() if upload not in expired]
    open_owners = {uploads.build_parts_owner(upload) for upload in remaining if not upload.digest}
    references = {(uploads.build_owner(upload), upload.digest) for upload in remaining}
    expired_owners = set(map(uploads.build_owner, expired))
    unreferenced = (claim for claim in contents if (claim.owner, claim.digest) not in references)
    return Garbage(
        claims=[
            *(claim for claim in parts if claim.owner not in open_owners),
            # Content is stored before its entry.
            *(claim for claim in unreferenced if claim.owner in expired_owners or collection.is_abandoned(claim)),
        ],
        tombstones=[Tombstone(DeployCatalogChanged, f"{catalog.UPLOADS.name}/{upload.id}") for upload in expired],
    )


def _select_expired(collection: Collection, deploy_catalog: catalog.Catalog, history: client.History) -> set[Upload]:
    """Returns the old uploads that neither a retained deployment nor a revision that awaits its first one names."""
    retention_ms = round(settings.read(os.environ).upload_days * 24 * 3600 * 1000)
    expired_before_ms = collection.process.clock_guard.compute_cutoff_ms(retention_ms)
    old = {
        upload
        for upload in deploy_catalog.uploads.values()
        if upload.create_time * 1000 <= (expired_before_ms if upload.digest else collection.abandoned_before_ms)
    }
    if not old:
        return old
    index = uploads.UploadIndex(deploy_catalog.uploads.values())
    retained = (_select_retained(history.list_newest_first(group_id)) for group_id in deploy_catalog.groups)
    in_use = index.select(json.loads(deployment.location or "{}") for group in retained for deployment in group)
    deployed = index.select(json.loads(deployment.location or "{}") for deployment in history.deployments.values())
    registered = index.select(revision.location for revision in deploy_catalog.revisions.values())
    expired = old - in_use - (registered - deployed)
    # Without the newest version of a key, an older one would be deployed in its place.
    remaining = (upload for upload in deploy_catalog.uploads.values() if upload.digest and upload not in expired)
    return expired - {index.find(upload.bucket, upload.key) for upload in remaining}


async def _find_deployed_garbage(collection: Collection) -> Garbage:
    """Returns the claims that no retained deployment or registered revision needs, and the oldest statuses."""
    process = collection.process
    handed_over = collection.get_claims(owners.DEPLOYMENT)
    deployed = collection.get_claims(owners.APPLICATION)
    history = await client.read_history(process)
    if not deployed and len(history.deployments) <= HISTORY_MAX:
        return Garbage(claims=list(_select_ended(handed_over, history, collection)))
    deploy_catalog = await process.read_complete_view(catalog.STORE.topic.name, catalog.Catalog)
    history = await process.read_complete_view(DeploymentChanged.__event__.topic, client.History)
    retained = {group_id: _select_retained(history.list_newest_first(group_id)) for group_id in deploy_catalog.groups}
    references = set(_iter_references(deploy_catalog, retained))
    # A group may be deleted while its rollback runs. Then its application is not known.
    in_use = {
        deployment.artifact
        for deployment in history.deployments.values()
        if deployment.status not in model.ENDED and deployment.group_id not in retained
    }
    ended = set(_select_ended(handed_over, history, collection))
    in_use.update(claim.digest for claim in handed_over if claim not in ended)  # its status may not be published yet
    claims = [
        claim
        for claim in deployed
        if claim.digest not in in_use and references.isdisjoint([(claim.owner, claim.digest), (claim.owner, None)])
    ]
    retained_ids = {deployment.deployment_id for deployments in retained.values() for deployment in deployments}
    tombstones = [
        Tombstone(DeploymentChanged, deployment.deployment_id)
        for deployment in history.list_newest_first()[HISTORY_MAX:]
        if deployment.status in model.ENDED and deployment.deployment_id not in retained_ids
    ]
    return Garbage(claims=[*claims, *ended], tombstones=tombstones)


def _select_retained(newest_first: Sequence[DeploymentChanged]) -> list[DeploymentChanged]:
    """Returns the deployments of a group that keep their artifacts.

    These are the newest ones, those that have not ended, and the last good one, which automatic rollbacks and new
    instances get. The good revision before that one stays too, for `sixfold deploy rollback`.
    """
    succeeded = [deployment for deployment in newest_first if deployment.status == model.SUCCEEDED]
    good = [deployment for deployment in succeeded if not model.is_repair(deployment)]
    previous = [
        deployment
        for deployment in succeeded
        if good and deployment.number < good[0].number and deployment.artifact != good[0].artifact
    ]
    active = [deployment for deployment in newest_first if deployment.status not in model.ENDED]
    return [*newest_first[:REVISIONS_MAX], *active, *good[:1], *previous[:1]]


def _iter_references(
    deploy_catalog: catalog.Catalog, retained: dict[str, list[DeploymentChanged]]
) -> Iterator[tuple[Owner, str | None]]:
    """Yields each application with the digests that it needs. None stands for all of its objects."""
    for group_id, deployments in retained.items():
        owner = Owner(owners.APPLICATION, deploy_catalog.groups[group_id].application_id)
        for deployment in deployments:
            yield owner, deployment.artifact
            if deployment.status in (model.QUEUED, model.CREATED) and not deployment.artifact:
                yield owner, None  # it may have fetched its revision, and not published the digest yet
    for key, revision in deploy_catalog.revisions.items():
        s3_location = revision.location.get("s3Location", {})
        if s3_location.get("bucket") == owners.BUCKET:
            yield Owner(owners.APPLICATION, key.partition("/")[0]), s3_location.get("key", "")


def _select_ended(claims: Sequence[Claim], history: client.History, collection: Collection) -> Iterator[Claim]:
    """Yields the claims of deployments that have ended, or were never requested."""
    if not claims:
        return
    statuses = {owners.build_deployment_owner(key): state.status for key, state in history.deployments.items()}
    for claim in claims:
        status = statuses.get(claim.owner)
        if status in model.ENDED or (status is None and collection.is_abandoned(claim)):
            yield claim
