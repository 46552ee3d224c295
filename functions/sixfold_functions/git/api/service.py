"""Serves CodeCommit's API: finds the caller, checks the parameters, runs the operation.

Calls that change something, and all calls that are denied, are recorded in the audit trail.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any

from botocore.model import ListShape, OperationModel, Shape, StructureShape

from sixfold.gateway import Gateway
from sixfold.gateway.aws import service, validation
from sixfold.gateway.aws.service import Address, AwsError, Call, Service
from sixfold_functions.git import catalog, client, refs
from sixfold_functions.git.api import (
    approval_rules,
    branches,
    comments,
    commits,
    files,
    merges,
    pull_requests,
    repositories,
)
from sixfold_functions.git.api.request import ApiContext, CodeCommitRequest, Operation, Result
from sixfold_functions.git.object_database import PathConflictError, UnsafeObjectError
from sixfold_functions.git.storage import command
from sixfold_functions.iam import client as iam

_UNLOCKED = {**branches.OPERATIONS, **commits.OPERATIONS, **files.OPERATIONS, **merges.OPERATIONS}
"""Operations that change only refs, which git itself locks. All other changes hold the catalog's lock."""
OPERATIONS: Mapping[str, Operation] = {
    **_UNLOCKED,
    **approval_rules.OPERATIONS,
    **comments.OPERATIONS,
    **pull_requests.OPERATIONS,
    **repositories.OPERATIONS,
}
_READING = ("Get", "List", "BatchGet", "Describe", "BatchDescribe", "Evaluate")

_SUBJECTS: Mapping[str, tuple[str, ...]] = {
    member: tuple(subjects.split())
    for members, subjects in (
        ("oldName newName", "RepositoryName"),
        ("repositoryNames", "RepositoryNames RepositoryName"),
        ("defaultBranchName targetBranch", "BranchName"),
        ("commitIds", "CommitIdsList"),
        ("afterBlobId beforeBlobId", "BlobId"),
        ("afterCommitId beforeCommitId sourceCommitId", "CommitId"),
        ("sourceCommitSpecifier destinationCommitSpecifier afterCommitSpecifier", "Commit"),
        ("filePath folderPath", "Path"),
        ("kmsKeyId", "EncryptionKey"),
        ("tags", "TagsMap"),
        ("tagKeys", "TagKeysList"),
        ("triggers", "RepositoryTriggersList"),
        ("name", "RepositoryTriggerName"),
        ("destinationArn", "RepositoryTriggerDestinationArn"),
        ("events", "RepositoryTriggerEventsList RepositoryTriggerEvents"),
        ("branches", "RepositoryTriggerBranchName"),
        ("content", "CommentContent"),
        ("inReplyTo", "CommentId"),
        ("sourceReference destinationReference", "ReferenceName"),
        ("newRuleContent", "ApprovalRuleContent ApprovalRuleTemplateContent"),
        ("oldApprovalRuleTemplateName newApprovalRuleTemplateName", "ApprovalRuleTemplateName"),
        ("approvalRuleTemplateDescription", "ApprovalRuleTemplateDescription"),
    )
    for member in members.split()
}
"""CodeCommit's errors are `<Subject>RequiredException` and `Invalid<Subject>Exception`. The subject is the member's
name unless it is here."""
_ALSO_REQUIRED: Mapping[str, tuple[str, ...]] = {"GetBranch": ("repositoryName", "branchName")}
"""Members that an operation needs although the model does not say so."""
_CHECKED_LATER = frozenset({"approvalRuleContent", "branchName", "defaultBranchName", "targetBranch", "kmsKeyId"})
"""Parameters that the operations validate themselves, with stricter rules and their own error codes."""


def register(gateway: Gateway) -> None:
    """Adds the API of AWS CodeCommit to a gateway. Nothing is loaded or read before the first request."""
    context = ApiContext(gateway)

    async def handle(call: Call) -> Result:
        return await _handle_call(context, call)

    addresses = (Address("json", "CodeCommit_20150413"),)
    handlers = dict.fromkeys(OPERATIONS, handle)
    gateway.aws.append(Service("codecommit", handlers, addresses=addresses, validates=True, allows_large_bodies=True))


async def _handle_call(context: ApiContext, call: Call) -> Result:
    process, model = context.gateway.process, service.load_model(call.service).operation_model(call.operation)
    iam.get_caller_session(
        call, int(process.clock.now())
    )  # rejects an unknown caller before the parameters are checked
    _validate(model, model.input_shape, call.parameters, "")
    is_write = not call.operation.startswith(_READING)
    needs_lock = is_write and call.operation not in _UNLOCKED
    async with catalog.STORE.lock(process) if needs_lock else contextlib.nullcontext() as locked_catalog:
        request = CodeCommitRequest(context, call, locked_catalog or await catalog.STORE.read(process))
        try:
            result = await _run(request, model)
        except AwsError as rejection:
            if is_write or rejection.code == "AccessDeniedException":
                await request.record(rejection)
            raise
    return validation.filter_output(model.output_shape, result)


async def _run(request: CodeCommitRequest, model: OperationModel) -> Result:
    """Runs the operation, and translates git's and the storage's errors to CodeCommit's error codes."""
    try:
        return await OPERATIONS[model.name](request)
    except client.RepositoryNotFoundError as error:  # it was renamed or deleted during the call
        raise AwsError("RepositoryDoesNotExistException", str(error)) from None
    except client.RepositoryNameError as error:
        raise AwsError("InvalidRepositoryNameException", str(error)) from None
    except refs.RefRejectedError as error:
        raise AwsError("AccessDeniedException", str(error)) from None
    except command.GitMissingError as error:  # not a server error, which clients would retry
        raise AwsError("ManualMergeRequiredException", str(error)) from None
    except UnsafeObjectError as error:
        raise AwsError("InvalidPathException", f"Git rejects the change, as it would in a push: {error}") from None
    except PathConflictError as error:
        raise AwsError("InvalidPathException", str(error)) from None
    except client.TooLargeError as error:
        codes = ("FileTooLarge", "MaximumFileContentToLoadExceeded", "FolderContentSizeLimitExceeded")
        raise AwsError(_find_declared_code(model, *codes) or "FileTooLargeException", str(error)) from None


def _find_declared_code(model: OperationModel, *codes: str) -> str:
    """Returns the first of the error `codes` that AWS declares for the operation `model`; empty if there is none.

    The suffix `Exception` is added to each code, also in the result.
    """
    declared_codes = {shape.name for shape in model.error_shapes}
    return next((f"{code}Exception" for code in codes if f"{code}Exception" in declared_codes), "")


def _validation_error(model: OperationModel, member: str, message: str, *forms: str) -> AwsError:
    subjects = _SUBJECTS.get(member, (member[:1].upper() + member[1:],))
    codes = [form.format(subject) for form in forms for subject in subjects]
    return AwsError(_find_declared_code(model, *codes) or f"{codes[0]}Exception", message)


def _validate(model: OperationModel, shape: Shape, value: Any, member: str) -> None:
    """Validates the request parameter `value` against `shape`, its type in the model of CodeCommit's API.

    Raises AwsError, with CodeCommit's error code, for the first field that is missing or invalid.
    """
    if isinstance(shape, StructureShape):
        for name in (*shape.required_members, *_ALSO_REQUIRED.get(model.name, ())):
            if value.get(name) is None:
                raise _validation_error(
                    model, name, f"{name} is missing; the operation requires it", "{}Required", "Invalid{}"
                )
        for name, member_value in value.items():
            if not isinstance(member_value, bytes):  # operations check the sizes of files
                _validate(model, shape.members[name], member_value, name)
    elif isinstance(shape, ListShape) and isinstance(shape.member, StructureShape):
        for element in value:
            _validate(model, shape.member, element, member)
    elif member not in _CHECKED_LATER and (problem := validation.describe_violation(shape, value, member)):
        raise _validation_error(model, member, problem, "Invalid{}")
