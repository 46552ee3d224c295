"""Decides what a pipeline action may do, based on the IAM role of its pipeline.

The role must trust `codepipeline.amazonaws.com`. A role that is named in `pipeline.yaml` must also be limited to this
pipeline (`aws:SourceArn`), because anyone who can push can edit that file. The role's trust policy can limit it to
certain refs, with the condition key `codecommit:References`. Without a role, an action may do everything if an operator
pushed the commit or started its execution. Otherwise it may do nothing.

Source: AWS CodePipeline User Guide, "Cross-service confused deputy prevention".
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping

from sixfold import errors
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Call
from sixfold.network.credentials import Principal
from sixfold.process import Process
from sixfold_events.unique_ids import to_repository_id
from sixfold_functions.git import client as git
from sixfold_functions.iam import client as iam
from sixfold_functions.pipeline import catalog
from sixfold_functions.pipeline.model import Work
from sixfold_functions.shared.policy import trust_policy


class DeniedError(errors.SixfoldError):
    """The action is not allowed. The message says how to allow it."""


async def assume_role(process: Process, work: Work) -> iam.Session | None:
    """Returns an IAM session, without credentials, for the role of the pipeline action `work`.

    Returns None if the action has no role. Raises DeniedError.
    """
    if not work.role_arn:
        return None
    directory = await iam.read_directory(process)
    now_s = process.clock.now()
    name = work.role_arn.rpartition("/")[2]
    ref = work.concurrency_group or (work.origin.ref if work.origin else "")

    repository_id = to_repository_id(work.pipeline_id)
    pipeline = work.pipeline
    trusted_names = [work.pipeline]
    if repository_id is not None and name in directory.roles:
        pipeline = git.open_repositories(process).find_name(repository_id, work.pipeline)
        if not pipeline:
            raise DeniedError(f"the repository {work.pipeline} was deleted, so its pipeline has no role")
        pipeline_catalog = await catalog.read(process)
        own_names = iam.list_trusted_names(directory.roles[name], work.pipeline_id, pipeline)
        # The roles of a pipeline of the API need iam:PassRole, which a repository with its name must not bypass.
        trusted_names = [own_name for own_name in own_names if not pipeline_catalog.is_from_api(own_name)]

    advice = f"`sixfold iam roles create NAME --for-pipeline {pipeline} --policy FILE` creates one"
    for trusted_name in trusted_names:
        try:
            session = iam.create_pipeline_session(directory, name, trusted_name, now_s, ref=ref)
        except AwsError:
            continue
        if work.in_file and not trust_policy.restricts_pipelines(directory.roles[name].trust):
            raise DeniedError(
                f"the role {name} trusts all pipelines; pipeline.yaml needs one that names its own. {advice}"
            )
        return session
    if pipeline not in trusted_names:
        raise DeniedError(f"the role {name} trusts another pipeline that has or had the name {pipeline}; {advice}")
    ref_clause = f" for {ref}" if ref else ""
    raise DeniedError(f"there is no role {name} that trusts the pipeline {pipeline}{ref_clause}; {advice}")


async def open_call(process: Process, work: Work, action: str, resource: str) -> iam.ApiCall:
    """Returns a call with the permissions of the pipeline action `work`, which needs the IAM `action` on `resource`.

    The caller must authorize the call. Raises DeniedError if `work` has no permissions at all.
    """
    session = await assume_role(process, work)
    if session is None and not work.by_operator:
        caller = "a pull request" if work.origin and work.origin.pull_request else work.actor or "the pusher"
        raise DeniedError(
            f"{caller} is not an operator, and pipeline.yaml has no `role`. Create a role that allows {action} on "
            f"{resource} with `sixfold iam roles create NAME --for-pipeline {work.pipeline} --policy FILE`, and add "
            "`role: NAME` to pipeline.yaml"
        )
    if session is not None:
        await iam.record_service_session(process, session, trust_policy.PIPELINES)
    operator = Principal("operator", work.actor.removeprefix("operator:"))
    service, _, operation = action.partition(":")
    call = Call(
        request_id=str(uuid.uuid4()),
        service=service,
        operation=operation,
        parameters={"pipelineName": work.pipeline},
        principal=operator if session is None else Principal(session.kind, session.role, session),
        source_ip="",  # a pipeline has no connection
        user_agent="pipeline",
        region="",
        is_tls=False,
    )
    return iam.ApiCall(process, call, iam.CallRecorder(process, "/pipeline"))


async def require(
    process: Process, work: Work, action: str, resource: str, context: Mapping[str, tuple[str, ...]] | None = None
) -> None:
    """Raises DeniedError unless the pipeline action `work` may perform the IAM action `action` on `resource`."""
    if not work.role_arn and work.by_operator:
        return
    call = await open_call(process, work, action, resource)
    tags: Mapping[str, str] = {}
    if resource.startswith(catalog.to_arn("")):
        tags = (await catalog.read(process)).get_tags(resource.removeprefix(catalog.to_arn("")))
    try:
        await call.authorize(resource, tags=tags, context=context)
    except AwsError as error:
        raise DeniedError(
            f"the policies of role {call.session.role} do not allow {action} on {resource}; an operator can change them"
        ) from error


async def require_on_repository(process: Process, work: Work, action: str, repository: str) -> None:
    """Checks that a step of a pipeline (`work`) has the IAM permission `action` on a Git repository.

    Raises DeniedError if not. Conditions in policies can use the repository's resource tags.
    """
    await require(process, work, action, git.arn(repository), await git.read_tag_keys(process, repository))
