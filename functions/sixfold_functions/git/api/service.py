"""Declares CodeCommit's API, with its error codes for invalid parameters and for git's errors."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from sixfold.gateway import permissions
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Address
from sixfold_functions.git import access, catalog, client, refs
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
from sixfold_functions.git.api.request import SOURCE, CodeCommitRequest, parse_object_id
from sixfold_functions.git.pushes import recovery
from sixfold_functions.git.storage import command
from sixfold_functions.git.storage.object_database import PathConflictError, UnsafeObjectError
from sixfold_functions.shared.aws import frame, validation
from sixfold_functions.shared.aws.operation import Operation

if TYPE_CHECKING:
    from botocore.model import OperationModel, Shape

_OPERATIONS: Mapping[str, Operation[CodeCommitRequest]] = {
    **approval_rules.OPERATIONS,
    **branches.OPERATIONS,
    **comments.OPERATIONS,
    **commits.OPERATIONS,
    **files.OPERATIONS,
    **merges.OPERATIONS,
    **pull_requests.OPERATIONS,
    **repositories.OPERATIONS,
}

_WITHOUT_REPOSITORY = (
    "CreateApprovalRuleTemplate",
    "DeleteApprovalRuleTemplate",
    "GetApprovalRuleTemplate",
    "ListApprovalRuleTemplates",
    "ListRepositories",
    "ListRepositoriesForApprovalRuleTemplate",
    "UpdateApprovalRuleTemplateContent",
    "UpdateApprovalRuleTemplateDescription",
    "UpdateApprovalRuleTemplateName",
)
_DECLARATIONS = {
    **permissions.declare("codecommit", _OPERATIONS, access.ANY_REPOSITORY),
    **permissions.declare("codecommit", _WITHOUT_REPOSITORY, permissions.NO_RESOURCE),
}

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
_OBJECT_IDS: Mapping[str, str] = {
    **dict.fromkeys(("commitId", "beforeCommitId", "afterCommitId", "sourceCommitId"), "InvalidCommitIdException"),
    **dict.fromkeys(("blobId", "beforeBlobId", "afterBlobId"), "InvalidBlobIdException"),
    "parentCommitId": "InvalidParentCommitIdException",
}
"""Members that are ids of git objects, with the error for another form. It comes before that for a missing repository."""
_CHECKED_LATER = frozenset({"approvalRuleContent", "branchName", "defaultBranchName", "targetBranch", "kmsKeyId"})
"""Parameters that the operations validate themselves, with stricter rules and their own error codes."""


@contextlib.contextmanager
def _translate_errors(model: OperationModel) -> Iterator[None]:
    """Translates git's and the storage's errors to CodeCommit's error codes."""
    try:
        yield
    except client.RepositoryNotFoundError as error:  # it was renamed or deleted during the call
        raise AwsError("RepositoryDoesNotExistException", str(error)) from None
    except client.RepositoryNameError as error:
        raise AwsError("InvalidRepositoryNameException", str(error)) from None
    except client.AmbiguousRevisionError as error:
        raise AwsError(_find_declared_code(model, "InvalidCommitId") or "InvalidCommitException", str(error)) from None
    except refs.RefRejectedError as error:
        raise AwsError("AccessDeniedException", str(error)) from None
    except command.GitMissingError as error:  # not a server error, which clients would retry
        raise AwsError("ManualMergeRequiredException", str(error)) from None
    except UnsafeObjectError as error:
        raise AwsError("InvalidPathException", f"Git rejects the change, as it would in a push: {error}") from None
    except client.LfsObjectError as error:
        code = _find_declared_code(model, "InvalidReplacementContent") or "InvalidParameterException"
        raise AwsError(code, str(error)) from None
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


def _validate_value(model: OperationModel, shape: Shape, value: Any, member: str) -> None:
    """Validates the request parameter `value` against `shape`, its type in the model of CodeCommit's API.

    Raises AwsError, with CodeCommit's error code, for the first field that is missing or invalid.
    """
    if shape.type_name == "structure":
        for name in (*shape.required_members, *_ALSO_REQUIRED.get(model.name, ())):
            if value.get(name) is None:
                raise _validation_error(
                    model, name, f"{name} is missing; the operation requires it", "{}Required", "Invalid{}"
                )
        for name, member_value in value.items():
            if not isinstance(member_value, bytes):  # operations check the sizes of files
                _validate_value(model, shape.members[name], member_value, name)
    elif shape.type_name == "list" and shape.member.type_name == "structure":
        for element in value:
            _validate_value(model, shape.member, element, member)
    elif member not in _CHECKED_LATER and (problem := validation.describe_violation(shape, value, member)):
        raise _validation_error(model, member, problem, "Invalid{}")


def _validate(model: OperationModel, parameters: Mapping[str, Any]) -> None:
    _validate_value(model, model.input_shape, parameters, "")
    for member, code in _OBJECT_IDS.items():
        if parameters.get(member):
            parse_object_id(parameters[member], code)


CODECOMMIT = frame.Api(
    name="codecommit",
    addresses=(Address("json", "CodeCommit_20150413"),),
    operations=_OPERATIONS,
    declarations=_DECLARATIONS,
    store=catalog.STORE,
    request_type=CodeCommitRequest,
    source=SOURCE,
    prepare=recovery.ensure_compared,
    validate=_validate,
    translate_errors=_translate_errors,
    allows_large_bodies=True,
)
