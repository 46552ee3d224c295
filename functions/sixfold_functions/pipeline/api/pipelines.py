"""Operations that create, change and read the declarations of pipelines."""

from __future__ import annotations

import contextlib
import json
import uuid
from collections.abc import Mapping

from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.pipeline import PipelineDefined, PipelineTriggered
from sixfold_events.unique_ids import PipelineId
from sixfold_functions.iam import client as iam
from sixfold_functions.pipeline import client
from sixfold_functions.pipeline.api import declaration, secret_files, tags
from sixfold_functions.pipeline.api.request import CodePipelineRequest, check_limit
from sixfold_functions.pipeline.catalog import TAGS, VERSIONS, Document, PipelineVersion
from sixfold_functions.shared.aws.operation import Access, Operation, Result
from sixfold_functions.shared.catalog import Change

PIPELINES_MAX = 1000
VERSIONS_MAX = 10
"""Number of versions of a pipeline that can be read, including the current one."""
_PASSED_TO = {"iam:PassedToService": ("codepipeline.amazonaws.com",)}


async def _validate(request: CodePipelineRequest) -> Document:
    """Validates the pipeline declaration in the request, and returns it with its defaults filled in.

    Its IAM roles are checked before its structure. Raises AwsError.
    """
    pipeline = declaration.with_defaults(request.parameters["pipeline"])
    roles = declaration.list_role_arns(pipeline)
    directory = await request.directory()
    for arn in roles:
        role = directory.roles.get(arn.rpartition("/")[2])
        await request.authorize(arn, action="iam:PassRole", tags=role.event.tags if role else {}, context=_PASSED_TO)
    for arn in roles:
        if not _is_trusted(directory, arn, pipeline, request.now_s):
            raise AwsError(
                "InvalidStructureException", f"CodePipeline is not authorized to perform AssumeRole on role {arn}"
            )
    declaration.check(pipeline, request.catalog, request.region)
    return pipeline


def _is_trusted(directory: iam.Directory, arn: str, pipeline: Document, now_s: float) -> bool:
    """Returns whether `pipeline` may assume the role `arn`, in general or for one of its source branches."""
    name = arn.rpartition("/")[2]
    if name not in directory.roles or directory.roles[name].arn != arn:
        return False
    settings = [action["configuration"] for stage in pipeline["stages"][:1] for action in stage["actions"]]
    branches = {
        configuration[key] for configuration in settings for key in ("BranchName", "Branch") if key in configuration
    }
    for ref in ("", *(f"refs/heads/{branch}" for branch in branches)):
        with contextlib.suppress(AwsError):
            iam.create_pipeline_session(directory, name, pipeline["name"], now_s, ref=ref)
            return True
    return False


async def _define(request: CodePipelineRequest, change: str, pipeline: Document, *changes: Change) -> Document:
    """Creates or updates a pipeline, and returns its declaration. `change` is "create" or "update".

    `changes` are the catalog changes for its tags and old versions. They and the secrets are stored before the
    pipeline, so that a crash never leaves an incomplete pipeline.
    """
    name = pipeline["name"]
    stored = secret_files.read(request.process, name) if change == "update" else {}
    secrets = declaration.extract_secrets(pipeline, request.catalog, stored)
    await request.commit(*changes)
    is_running = bool(
        (await client.read_history(request.process)).pipeline(name).active
    )  # its jobs may need old secrets
    await secret_files.write(request.process, name, {**stored, **secrets} if is_running else secrets)
    await request.send(PipelineDefined(pipeline=PipelineId(name), change=change, declaration=json.dumps(pipeline)))
    return dict(request.catalog.pipelines[name].declaration)


def _plan_version_deletions(request: CodePipelineRequest, name: str) -> list[Change]:
    return [VERSIONS.delete(key) for key in request.catalog[VERSIONS] if key.startswith(f"{name}/")]


async def _create(request: CodePipelineRequest) -> Result:
    name = request.audit_details["name"] = request.parameters["pipeline"]["name"]
    await request.authorize_resource(name)
    tags_change = await tags.plan_for_creation(request, name, f"pipeline {name}")
    pipeline = await _validate(request)
    if name in request.catalog.declarations:
        problem = f"A pipeline with the name '{name}' already exists in account '{account.ACCOUNT}'"
        raise AwsError("PipelineNameInUseException", problem)
    check_limit(request.catalog.declarations, PIPELINES_MAX, "pipelines")
    stored_declaration = await _define(
        request, "create", pipeline, tags_change, *_plan_version_deletions(request, name)
    )
    first_trigger = PipelineTriggered(
        pipeline=PipelineId(name),
        execution=str(uuid.uuid4()),
        trigger="CreatePipeline",
        actor=request.actor,
        detail=iam.format_session_arn(request.session),
    )
    await request.send(first_trigger)
    return {"pipeline": stored_declaration, "tags": request.parameters.get("tags")}


async def _update(request: CodePipelineRequest) -> Result:
    name = request.audit_details["name"] = request.parameters["pipeline"]["name"]
    version = (await request.require_pipeline(name)).version
    entry = request.catalog.pipelines[name]
    if entry.in_file:
        raise AwsError("InvalidStructureException", f"Pipeline '{name}' comes from pipeline.yaml; push a change of it")
    retained_version = VERSIONS.put(f"{name}/{version}", PipelineVersion(entry.declaration))
    expired_version = VERSIONS.delete(f"{name}/{version + 1 - VERSIONS_MAX}")
    return {"pipeline": await _define(request, "update", await _validate(request), retained_version, expired_version)}


async def _delete(request: CodePipelineRequest) -> Result:
    name = request.parameters["name"]
    await request.authorize_resource(name)
    if request.catalog.is_from_api(name):  # a repository with this name must not get its roles without iam:PassRole
        await request.record()
        await iam.bind_pipeline_name(request.process, name, PipelineId(name), overwrite=True)
    if pipeline_id := request.catalog.get_id(name):
        await request.send(PipelineDefined(pipeline=pipeline_id, change="delete"))
    await request.commit(TAGS.delete(name), *_plan_version_deletions(request, name))
    await secret_files.write(request.process, name, {})
    return {}


async def _get(request: CodePipelineRequest) -> Result:
    name = request.parameters["name"]
    current = (await request.require_pipeline(name)).version
    entry = request.catalog.pipelines[name]
    version = request.parameters.get("version", current)
    version_entry = entry if version == current else request.catalog[VERSIONS].get(f"{name}/{version}")
    if version_entry is None:
        raise AwsError(
            "PipelineVersionNotFoundException",
            f"Pipeline '{name}' is at version {current} and keeps {VERSIONS_MAX} versions; {version} is not among them",
        )
    pipeline = _drop_empty_fields(version_entry.declaration) if entry.in_file else version_entry.declaration
    metadata = {"pipelineArn": request.arn(name), "created": entry.created_s, "updated": entry.updated_s}
    return {"pipeline": pipeline, "metadata": metadata}


def _drop_empty_fields(value: object) -> object:
    """Returns a declaration from `pipeline.yaml` without the fields whose value is "", 0 or None."""
    if isinstance(value, dict):
        return {name: _drop_empty_fields(child) for name, child in value.items() if child not in ("", 0, None)}
    return [_drop_empty_fields(child) for child in value] if isinstance(value, list) else value


async def _list(request: CodePipelineRequest) -> Result:
    await request.authorize("*")
    summaries = (
        (name, {**entry.declaration, "created": entry.created_s, "updated": entry.updated_s})
        for name, entry in request.catalog.pipelines.items()
    )
    return request.build_page("pipelines", summaries, size=request.parameters.get("maxResults", PIPELINES_MAX))


OPERATIONS: Mapping[str, Operation[CodePipelineRequest]] = {
    "CreatePipeline": Operation(_create, Access.LOCKED_WRITE),
    "DeletePipeline": Operation(_delete, Access.LOCKED_WRITE),
    "GetPipeline": Operation(_get, Access.READ),
    "ListPipelines": Operation(_list, Access.READ),
    "UpdatePipeline": Operation(_update, Access.LOCKED_WRITE),
}
