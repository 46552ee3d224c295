"""Finds the artifacts that no retained execution needs. `rows.py` decides which executions are retained."""

from __future__ import annotations

from sixfold_events.types.pipeline import PipelineStatusChanged
from sixfold_functions.pipeline import client
from sixfold_functions.pipeline.build import artifacts
from sixfold_functions.shared.stores.garbage_collection import Collection, Garbage


async def find_garbage(collection: Collection) -> Garbage:
    """Returns the claims of deleted executions, except for the artifacts that a retained rollback has inherited."""
    claims = collection.get_claims(artifacts.OWNER_KIND)
    if not claims:
        return Garbage()
    history = await collection.process.read_complete_view(PipelineStatusChanged.__event__.topic, client.History)
    retained = {artifacts.build_owner(execution_id) for execution_id in history.iter_ids()}
    deleted = {artifacts.build_owner(execution_id) for execution_id in history.deleted_ids}
    # An execution that is not known may be new, because its state can be published after its first work.
    ended = [
        claim
        for claim in claims
        if claim.owner not in retained and (claim.owner in deleted or collection.is_abandoned(claim))
    ]
    if not ended:
        return Garbage()
    inherited = {
        (artifacts.build_owner(artifact.execution), artifact.digest)
        for rollback in history.search('"inherited"')
        for run in rollback.inherited
        for artifact in run.artifacts.values()
    }
    return Garbage(claims=[claim for claim in ended if (claim.owner, claim.digest) not in inherited])
