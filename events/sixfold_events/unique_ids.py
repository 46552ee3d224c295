"""Types of the ids that stored references hold. A name can pass to another resource, so it does not fit these types."""

from __future__ import annotations

from typing import NewType

PrincipalId = NewType("PrincipalId", str)
"""The unique id of a user (`AIDA…`) or a role (`AROA…`). That of the operator is the account's number."""
SessionId = NewType("SessionId", str)
"""A `PrincipalId`. For a session of a role or of a federated user, a colon and the session's name follow."""
RepositoryId = NewType("RepositoryId", str)
"""The UUID of a repository."""
PipelineId = NewType("PipelineId", str)
"""`repository:<RepositoryId>` for the pipeline of a `pipeline.yaml`.

For a pipeline of the API, it is the name. Such a pipeline cannot be renamed, and its deletion removes all its state.
"""
DeploymentGroupId = NewType("DeploymentGroupId", str)
"""The UUID of a deployment group."""
InstanceId = NewType("InstanceId", str)
"""The ARN of an instance, which ends with a random suffix."""

NO_INSTANCE = InstanceId("")
NO_PRINCIPAL = PrincipalId("")
NO_REPOSITORY = RepositoryId("")
NO_PIPELINE = PipelineId("")
NO_DEPLOYMENT_GROUP = DeploymentGroupId("")
_REPOSITORY_PREFIX = "repository:"


def to_pipeline_id(repository_id: RepositoryId) -> PipelineId:
    """Returns the id of the pipeline that a repository's `pipeline.yaml` defines."""
    return PipelineId(_REPOSITORY_PREFIX + repository_id)


def to_repository_id(pipeline_id: PipelineId) -> RepositoryId | None:
    """Returns the id of the repository that defines a pipeline; None for a pipeline of the API."""
    if not pipeline_id.startswith(_REPOSITORY_PREFIX):
        return None
    return RepositoryId(pipeline_id.removeprefix(_REPOSITORY_PREFIX))
