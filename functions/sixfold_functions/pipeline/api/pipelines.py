"""Operations that create, change and read the declarations of pipelines."""

from __future__ import annotations

import contextlib
import json
import uuid
from collections.abc import Mapping

from sixfold.gateway.aws import account
from sixfold.gateway.aws.service import AwsError
from sixfold_events.types.pipeline import PipelineDefined, PipelineTriggered
from sixfold_functions.catalog import Change, Document
from sixfold_functions.iam import client as iam
from sixfold_functions.pipeline import client
from sixfold_functions.pipeline.api import declaration, secret_files, tags
from sixfold_functions.pipeline.api.request import Operation, Request, Result, check_room

PIPELINES_MAX = 1000
VERSIONS_MAX = 10
"""Number of versions of a pipeline that can be read, including the current one."""
_PASSED_TO = {"iam:PassedToService": ("codepipeline.amazonaws.com",)}


async def _checked(request: Request) -> Document:
    """Validates the pipeline declaration in the request, and returns it with its defaults filled in.

    Its IAM roles are checked before its structure. Raises AwsError.
    """
    pipeline = declaration.with_defaults(request.given["pipeline"])
    roles = declaration.roles_of(pipeline)
    for arn in roles:
        await request.allow(arn, action="iam:PassRole", context=_PASSED_TO)
    directory = await request.directory()
    for arn in roles:
        if not _is_trusted(directory, arn, pipeline, request.now_s):
            raise AwsError(
                "InvalidStructureException", f"CodePipeline is not authorized to perform AssumeRole on role {arn}"
            )
    declaration.check(pipeline, request.known, request.region)
    return pipeline


def _is_trusted(directory: iam.Directory, arn: str, pipeline: Document, now_s: float) -> bool:
    """Returns whether `pipeline` may assume the role `arn`, in general or for one of its source branches."""
    name = arn.rpartition("/")[2]
    if name not in directory.roles or directory.roles[name].arn != arn:
        return False
    settings = [each["configuration"] for stage in pipeline["stages"][:1] for each in stage["actions"]]
    branches = {each[key] for each in settings for key in ("BranchName", "Branch") if key in each}
    for ref in ("", *(f"refs/heads/{each}" for each in branches)):
        with contextlib.suppress(iam.IamApiError):
            iam.session_for_pipeline(directory, name, pipeline["name"], now_s, ref=ref)
            return True
    return False


async def _define(request: Request, change: str, pipeline: Document, *changes: Change) -> Document:
    """Creates or updates a pipeline, and returns its declaration. `change` is "create" or "update".

    `changes` are the catalog changes for its tags and old versions. They and the secrets are stored before the
    pipeline, so that a crash never leaves an incomplete pipeline.
    """
    name = pipeline["name"]
    stored = secret_files.read(request.process, name) if change == "update" else {}
    secrets = declaration.take_secrets(pipeline, request.known, stored)
    await request.commit(*changes)
    is_running = bool((await client.history(request.process)).pipeline(name).active)  # its jobs may need old secrets
    await secret_files.write(request.process, name, {**stored, **secrets} if is_running else secrets)
    await request.send(PipelineDefined(pipeline=name, change=change, declaration=json.dumps(pipeline)))
    return dict(request.known.all("pipeline")[name]["declaration"])


def _without_versions(request: Request, name: str) -> list[Change]:
    return [("version", key, None) for key in request.known.all("version") if key.startswith(f"{name}/")]


async def _create(request: Request) -> Result:
    name = request.noted["name"] = request.given["pipeline"]["name"]
    await request.allow_resource(name)
    tagged = await tags.of_creation(request, name, f"pipeline {name}")
    pipeline = await _checked(request)
    if name in request.known.declarations:
        problem = f"A pipeline with the name '{name}' already exists in account '{account.ACCOUNT}'"
        raise AwsError("PipelineNameInUseException", problem)
    check_room(request.known.declarations, PIPELINES_MAX, "pipelines")
    created = await _define(request, "create", pipeline, tagged, *_without_versions(request, name))
    first = PipelineTriggered(
        pipeline=name,
        execution=str(uuid.uuid4()),
        trigger="CreatePipeline",
        actor=request.actor,
        detail=iam.session_arn(request.session),
    )
    await request.send(first)
    return {"pipeline": created, "tags": request.given.get("tags")}


async def _update(request: Request) -> Result:
    name = request.noted["name"] = request.given["pipeline"]["name"]
    version = (await request.pipeline(name)).version
    entry = request.known.all("pipeline")[name]
    if entry["inFile"]:
        raise AwsError("InvalidStructureException", f"Pipeline '{name}' comes from pipeline.yaml; push a change of it")
    kept = ("version", f"{name}/{version}", {"declaration": entry["declaration"]})
    dropped = ("version", f"{name}/{version + 1 - VERSIONS_MAX}", None)
    return {"pipeline": await _define(request, "update", await _checked(request), kept, dropped)}


async def _delete(request: Request) -> Result:
    name = request.given["name"]
    await request.allow_resource(name)
    if name in request.known.declarations:
        await request.send(PipelineDefined(pipeline=name, change="delete"))
    await request.commit(("tags", name, None), *_without_versions(request, name))
    await secret_files.write(request.process, name, {})
    return {}


async def _get(request: Request) -> Result:
    name = request.given["name"]
    current = (await request.pipeline(name)).version
    entry, version = request.known.all("pipeline")[name], request.given.get("version", current)
    found = entry if version == current else request.known.all("version").get(f"{name}/{version}")
    if found is None:
        raise AwsError(
            "PipelineVersionNotFoundException",
            f"Pipeline '{name}' is at version {current} and keeps {VERSIONS_MAX} versions; {version} is not among them",
        )
    shown = _of_file(found["declaration"]) if entry["inFile"] else found["declaration"]
    return {"pipeline": shown, "metadata": {**entry, "pipelineArn": request.arn(name)}}


def _of_file(value: object) -> object:
    """Returns a declaration from `pipeline.yaml` without the fields whose value is "", 0 or None."""
    if isinstance(value, dict):
        return {name: _of_file(each) for name, each in value.items() if each not in ("", 0, None)}
    return [_of_file(each) for each in value] if isinstance(value, list) else value


async def _list(request: Request) -> Result:
    await request.allow("*")
    found = ((name, {**entry, **entry["declaration"]}) for name, entry in request.known.all("pipeline").items())
    return request.page("pipelines", found, size=request.given.get("maxResults", PIPELINES_MAX))


OPERATIONS: Mapping[str, Operation] = {
    "CreatePipeline": _create,
    "DeletePipeline": _delete,
    "GetPipeline": _get,
    "ListPipelines": _list,
    "UpdatePipeline": _update,
}
