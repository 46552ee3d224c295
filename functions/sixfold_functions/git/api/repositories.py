"""AWS CodeCommit API operations on repositories, their resource tags and their triggers."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from sixfold.gateway.aws import account
from sixfold.gateway.aws.account import ACCOUNT, REGION
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.routes import InvocationTarget
from sixfold.network.tls import settings as tls_settings
from sixfold.publisher import Publisher
from sixfold_events.types.git import GitPushed
from sixfold_events.unique_ids import to_pipeline_id
from sixfold_functions.aws_lambda.api import INVOKE_ACTION, find_target
from sixfold_functions.aws_lambda.reference import Reference
from sixfold_functions.git import access, catalog, client, triggers
from sixfold_functions.git.api.request import (
    HEADS,
    SOURCE,
    CodeCommitRequest,
    Repository,
    parse_branch_ref,
)
from sixfold_functions.git.catalog import RepositorySettings, Trigger
from sixfold_functions.git.storage import reflog
from sixfold_functions.git.transport import ssh_access
from sixfold_functions.iam import client as iam
from sixfold_functions.shared.aws.operation import Access, Operation, Result, local_operation
from sixfold_functions.shared.aws.tags import ErrorTemplate, TagRules

REPOSITORIES_MAX = 5000
"""Maximum number of repositories that the API creates; AWS's quota."""
BATCH_MAX = 100
_TAG_RULES = TagRules(
    reserved_key=ErrorTemplate("InvalidSystemTagUsageException", "The prefix aws: is reserved; choose another key"),
    too_many=ErrorTemplate("TooManyTagsException", "There would be {count} tags; the limit is {limit}"),
)
_ARN = re.compile(r"arn:aws[a-z-]*:codecommit:[a-z0-9-]+:(\d{12}):([\w.-]{1,100})", re.ASCII)


def _read_dates(repository: Repository) -> tuple[float, float]:
    """Returns when a repository was created, and when its settings or refs last changed."""
    changed_s = [repository.settings.modified_s]
    created_s = 0.0
    with contextlib.suppress(FileNotFoundError):
        created_s = (repository.path / "sixfold" / "id").stat().st_mtime
        changed_s.append((repository.path / "sixfold" / "published.json").stat().st_mtime)
    return round(created_s, 3), round(max(created_s, *changed_s), 3)


def _format_metadata(request: CodeCommitRequest, repository: Repository) -> Result:
    name = repository.name
    (created_s, changed_s) = _read_dates(repository)
    ssh = ssh_access.read_announcement(request.process.data_dir)
    return {
        "accountId": account.ACCOUNT,
        "repositoryId": repository.id,
        "repositoryName": name,
        "repositoryDescription": repository.settings.description or None,
        "defaultBranch": request.repositories.read_default_branch(name) if repository.read_tip("HEAD") else None,
        "creationDate": created_s,
        "lastModifiedDate": changed_s,
        "cloneUrlHttp": f"{request.gateway_url}/v1/repos/{name}",
        "cloneUrlSsh": ssh and f"{ssh['url']}/v1/repos/{name}",
        "Arn": request.arn(name),
    }


def _name_exists_error(name: str) -> AwsError:
    return AwsError("RepositoryNameExistsException", f"Repository named {name} already exists")


def _kms_unsupported_error() -> AwsError:
    return AwsError(
        "EncryptionKeyInvalidUsageException",
        "Sixfold does not encrypt repositories with KMS keys; leave out kmsKeyId, and encrypt the data directory's disk",
    )


def _check_new_name(request: CodeCommitRequest, name: str) -> None:
    """Raises AwsError unless `name` is valid and no repository has it."""
    if problem := reflog.check_name(name):
        raise AwsError("InvalidRepositoryNameException", problem)
    if request.find(name):
        raise _name_exists_error(name)


async def _create(request: CodeCommitRequest) -> Result:
    name = request.parameters["repositoryName"]
    tags = _add_request_tags(request, {})
    await request.authorize(access.arn(name))
    if tags:  # tags can give access, so they need a permission of their own
        await request.authorize(access.arn(name), action="codecommit:TagResource")
    if "kmsKeyId" in request.parameters:
        raise _kms_unsupported_error()
    branch_ref = parse_branch_ref(request.parameters.get("defaultBranchName", "main"))
    _check_new_name(request, name)
    if len(await asyncio.to_thread(request.repositories.names)) >= REPOSITORIES_MAX:
        raise AwsError("RepositoryLimitExceededException", f"The limit is {REPOSITORIES_MAX}; delete a repository")
    tls_settings.get_public_url()  # the response needs it, so an invalid one is rejected before the change
    await request.record()
    try:
        path = await request.repositories.create(
            name,
            branch=branch_ref.removeprefix(HEADS),
            fast_forward_only=request.parameters.get("fastForwardOnly", False),
        )
    except client.RepositoryExistsError:
        raise _name_exists_error(name) from None
    repository = Repository(name, request.repositories.get_id(name), path, RepositorySettings())
    description = request.parameters.get("repositoryDescription", "")
    if tags or description:
        repository = await request.change_settings(
            repository, RepositorySettings(tags=dict(tags), description=description)
        )
    return {"repositoryMetadata": _format_metadata(request, repository)}


async def _get(request: CodeCommitRequest) -> Result:
    return {"repositoryMetadata": _format_metadata(request, await request.require_repository())}


async def _batch_get(request: CodeCommitRequest) -> Result:
    names = request.parameters["repositoryNames"]
    if not names:
        await request.authorize("*")
        raise AwsError("RepositoryNamesRequiredException", "repositoryNames is empty; expected at least one name")
    if len(names) > BATCH_MAX:
        raise AwsError("MaximumRepositoryNamesExceededException", f"Found {len(names)} names; the limit is {BATCH_MAX}")
    repositories = {name: await request.authorize_repository(name) for name in names}
    missing = [name for name, repository in repositories.items() if repository is None]
    code = "RepositoryDoesNotExistException"
    errors = [
        {"repositoryName": name, "errorCode": code, "errorMessage": f"{name} for {account.ACCOUNT}"} for name in missing
    ]
    metadata_list = await asyncio.to_thread(
        lambda: [_format_metadata(request, repository) for repository in repositories.values() if repository]
    )
    return {"repositories": metadata_list, "repositoriesNotFound": missing, "errors": errors}


async def _list(request: CodeCommitRequest) -> Result:
    await request.authorize("*")
    by_date = request.parameters.get("sortBy") == "lastModifiedDate"
    is_descending = request.parameters.get("order") == "descending"

    def build_entry(repository: Repository) -> tuple[str, Result]:
        key = f"{_read_dates(repository)[1] if by_date else 0:020.3f}{repository.name:100}"
        # `build_page` sorts in ascending order. All keys have the same length, so inverted characters reverse the order.
        key = "".join(chr(0x9F - ord(character)) for character in key) if is_descending else key
        return key, {"repositoryName": repository.name, "repositoryId": repository.id}

    def list_entries() -> list[tuple[str, Result]]:
        return [build_entry(repository) for repository in map(request.find, request.repositories.names()) if repository]

    return request.build_page("repositories", await asyncio.to_thread(list_entries))


async def _update_description(request: CodeCommitRequest) -> Result:
    repository = await request.require_repository()
    description = request.parameters.get("repositoryDescription", "")
    await request.change_settings(repository, replace(repository.settings, description=description))
    return {}


async def _set_key(request: CodeCommitRequest) -> Result:
    await request.require_repository()
    raise _kms_unsupported_error()


async def _rename(request: CodeCommitRequest) -> Result:
    repository = await request.require_repository(request.parameters["oldName"])
    name = request.parameters["newName"]
    # Policies name repositories, so a new name changes who may use this one.
    await request.authorize(access.arn(name), tags=repository.settings.tags)
    if name == repository.name:
        return {}
    _check_new_name(request, name)
    await request.authorize_unprotecting(repository)
    await request.check_rename(
        {to_arn(repository.name): to_arn(name) for to_arn in (access.arn, iam.format_pipeline_arn)}
    )
    await request.record()
    await iam.bind_pipeline_name(request.process, repository.name, to_pipeline_id(repository.id))
    try:
        await request.repositories.rename(repository.name, name)
    except client.RepositoryExistsError:
        raise _name_exists_error(name) from None
    # This change makes the pipeline take the new name.
    await request.change_settings(repository._replace(name=name), repository.settings)
    return {}


async def _delete(request: CodeCommitRequest) -> Result:
    repository = await request.authorize_repository(request.parameters["repositoryName"])
    if repository is not None:
        await request.authorize_unprotecting(repository)
    await request.record()
    if repository is None:  # as at AWS, so that the call can be repeated
        return {}
    await iam.bind_pipeline_name(request.process, repository.name, to_pipeline_id(repository.id))
    await request.repositories.delete(repository.name)
    await catalog.STORE.write(request.process, *request.catalog.build_deletions(repository.id))
    return {"repositoryId": repository.id}


@local_operation("ArchiveRepository", Access.WRITE)
async def archive(request: CodeCommitRequest, *, repository_name: str) -> None:
    """Makes a repository read-only, and waits for the pushes that are still running."""
    async with catalog.STORE.lock(request.process):
        repository = await request.require_repository(repository_name)
        await request.change_settings(repository, replace(repository.settings, archived=True))
    # Getting this lock waits for the pushes that are still running. Other calls may use the catalog meanwhile.
    async with request.repositories.lock_for_writing(repository.name, exclusive=True):
        pass


@local_operation("UnarchiveRepository", Access.LOCKED_WRITE)
async def unarchive(request: CodeCommitRequest, *, repository_name: str) -> None:
    """Allows changes to an archived repository again."""
    repository = await request.require_repository(repository_name)
    await request.change_settings(repository, replace(repository.settings, archived=False))


# Tags.


def _add_request_tags(request: CodeCommitRequest, existing: Mapping[str, str]) -> dict[str, str]:
    added = _TAG_RULES.parse(request.parameters.get("tags", {}).items())
    return _TAG_RULES.merge(existing, added)


async def _resolve_resource_arn(request: CodeCommitRequest) -> Repository:
    parts = _ARN.fullmatch(request.parameters["resourceArn"])
    if parts is None or parts[1] != account.ACCOUNT:
        raise AwsError("InvalidResourceArnException", "Inputted resource arn is not formatted correctly.")
    return await request.require_repository(parts[2])


async def _tag(request: CodeCommitRequest) -> Result:
    repository = await _resolve_resource_arn(request)
    tags = _add_request_tags(request, repository.settings.tags)
    await request.change_settings(repository, replace(repository.settings, tags=tags))
    return {}


async def _untag(request: CodeCommitRequest) -> Result:
    repository = await _resolve_resource_arn(request)
    tags = _TAG_RULES.remove(repository.settings.tags, request.parameters["tagKeys"])
    await request.change_settings(repository, replace(repository.settings, tags=tags))
    return {}


async def _list_tags(request: CodeCommitRequest) -> Result:
    return {"tags": (await _resolve_resource_arn(request)).settings.tags}


# Triggers. The caller needs the permission to use each destination.

TRIGGERS_MAX = 10
BRANCHES_MAX = 10
CUSTOM_DATA_CHARS_MAX = 1000
"""AWS's quotas."""
_TRIGGER_NAME = re.compile(r"[^\x00-\x1f\x7f]{1,100}")
_INVALID_DESTINATION = "InvalidRepositoryTriggerDestinationArnException"


async def _validate_triggers(request: CodeCommitRequest) -> tuple[Trigger, ...]:
    """Returns the triggers of a call. Raises AwsError for an invalid one."""
    requested_triggers = msgspec.convert(request.parameters["triggers"], tuple[Trigger, ...])
    if len(requested_triggers) > TRIGGERS_MAX:
        raise AwsError("MaximumRepositoryTriggersExceededException", f"The limit is {TRIGGERS_MAX} triggers")
    names = [trigger.name for trigger in requested_triggers]
    if len(set(names)) < len(names) or not all(map(_TRIGGER_NAME.fullmatch, names)):
        raise AwsError("InvalidRepositoryTriggerNameException", "Expected different names of 1 to 100 characters")
    for trigger in requested_triggers:
        if not trigger.events:
            raise AwsError("RepositoryTriggerEventsListRequiredException", "events is empty; expected for example all")
        if len(trigger.events) > len(set(trigger.events)) or ("all" in trigger.events and len(trigger.events) > 1):
            raise AwsError("InvalidRepositoryTriggerEventsException", "Expected either all, or different other events")
        if len(trigger.custom_data or "") > CUSTOM_DATA_CHARS_MAX:
            raise AwsError(
                "InvalidRepositoryTriggerCustomDataException", f"The limit is {CUSTOM_DATA_CHARS_MAX} characters"
            )
        if len(trigger.branches) > BRANCHES_MAX:
            raise AwsError("MaximumBranchesExceededException", f"The limit is {BRANCHES_MAX} branches for a trigger")
        for branch in trigger.branches:
            parse_branch_ref(branch, "InvalidRepositoryTriggerBranchNameException")
    return requested_triggers


async def _admit_triggers(request: CodeCommitRequest) -> tuple[tuple[Trigger, ...], tuple[str, ...]]:
    """Checks the triggers of a call and their destinations, and records the call. Raises AwsError.

    Returns the triggers, and the ARNs of the destinations that are hosted functions.
    """
    requested_triggers = await _validate_triggers(request)
    hosted_destinations = []
    for trigger in requested_triggers:
        target = await _authorize_destination(request, trigger.destination_arn)
        if target is not None and target.is_hosted:
            hosted_destinations.append(trigger.destination_arn)
    # The audit trail does not get their custom data, which may be secret.
    arns = {f"destinationArn.{index}": trigger.destination_arn for index, trigger in enumerate(requested_triggers, 1)}
    await request.record(details=arns)
    return requested_triggers, tuple(hosted_destinations)


async def _authorize_destination(request: CodeCommitRequest, arn: str) -> InvocationTarget | None:
    """Checks that the caller's policies allow sending to `arn`, the topic or function that a trigger notifies.

    Returns the function, if it is one. AWS checks the destination's resource policy instead, but Sixfold has no such
    policies.
    """
    destination = triggers.parse_destination(arn)
    if destination is None:
        raise AwsError(_INVALID_DESTINATION, "Repository trigger destination arn is incorrectly formatted")
    name = destination.name
    if destination.is_topic:
        await request.authorize(f"arn:aws:sns:{REGION}:{ACCOUNT}:{name}", action="sns:Publish")
        return None
    reference = Reference(name, destination.qualifier)
    if request.gateway is None:  # a command does not load the user's functions
        await request.authorize(reference.format_arn(), action=INVOKE_ACTION)
        return None
    target = await find_target(request.gateway, reference)
    await request.authorize(reference.format_arn(), action=INVOKE_ACTION, tags=target.tags if target else {})
    if target is None or not target.is_handler:
        raise AwsError(
            _INVALID_DESTINATION, f"There is no Lambda handler {name}; a function for typed events can read git.pushed"
        )
    if not target.has_qualifier:
        raise AwsError(_INVALID_DESTINATION, f"The function {name} has no version or alias {reference.qualifier}")
    return target


async def _put_triggers(request: CodeCommitRequest) -> Result:
    repository = await request.require_repository()
    configuration_id = request.call.request_id
    requested_triggers, hosted_destinations = await _admit_triggers(request)
    settings = replace(
        repository.settings,
        triggers=requested_triggers,
        hosted_destinations=hosted_destinations,
        configuration_id=configuration_id,
    )
    await request.change_settings(repository, settings)
    return {"configurationId": configuration_id}


async def _get_triggers(request: CodeCommitRequest) -> Result:
    repository = await request.require_repository()
    settings = repository.settings
    return {
        "configurationId": settings.configuration_id or repository.id,
        "triggers": msgspec.to_builtins(settings.triggers),
    }


async def _test_triggers(request: CodeCommitRequest) -> Result:
    repository = await request.require_repository()
    requested_triggers, hosted_destinations = await _admit_triggers(request)
    bus = request.process.require_bus()
    call = request.call
    failures = {}
    for trigger in requested_triggers:
        branch = next(iter(trigger.branches), request.repositories.read_default_branch(repository.name))
        push = GitPushed(
            repository=repository.name,
            repository_id=repository.id,
            ref=HEADS + branch.removeprefix(HEADS),
            old="1" * 40,
            new="2" * 40,  # as at AWS, the commit does not exist
            pusher=iam.format_actor(call.principal),
            pushed_at_ms=int(request.now_s * 1000),
        )
        outcome = await triggers.deliver(
            bus,
            trigger,
            push,
            cause=call.request_id,
            configuration_id=call.request_id,
            hosted_destinations=hosted_destinations,
            name="TriggerEventTest",
        )
        if not isinstance(outcome, str):
            await Publisher(bus, source=SOURCE, clock=request.process.clock).publish(outcome)
        elif outcome:
            failures[trigger.name] = outcome
    return {
        "successfulExecutions": [trigger.name for trigger in requested_triggers if trigger.name not in failures],
        "failedExecutions": [{"trigger": name, "failureMessage": reason} for name, reason in failures.items()],
    }


OPERATIONS: Mapping[str, Operation[CodeCommitRequest]] = {
    "BatchGetRepositories": Operation(_batch_get, Access.READ),
    "CreateRepository": Operation(
        _create, Access.LOCKED_WRITE, local_parameters=("defaultBranchName", "fastForwardOnly")
    ),
    "DeleteRepository": Operation(_delete, Access.LOCKED_WRITE),
    "GetRepository": Operation(_get, Access.READ),
    "GetRepositoryTriggers": Operation(_get_triggers, Access.READ),
    "ListRepositories": Operation(_list, Access.READ),
    "ListTagsForResource": Operation(_list_tags, Access.READ),
    "PutRepositoryTriggers": Operation(_put_triggers, Access.LOCKED_WRITE),
    "TagResource": Operation(_tag, Access.LOCKED_WRITE),
    "TestRepositoryTriggers": Operation(_test_triggers, Access.LOCKED_WRITE),
    "UntagResource": Operation(_untag, Access.LOCKED_WRITE),
    "UpdateRepositoryDescription": Operation(_update_description, Access.LOCKED_WRITE),
    "UpdateRepositoryEncryptionKey": Operation(_set_key, Access.LOCKED_WRITE),
    "UpdateRepositoryName": Operation(_rename, Access.LOCKED_WRITE),
}
