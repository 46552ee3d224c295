"""Operations on approvals, on the approval rules of pull requests, and on rule templates with their repositories.

Source of the limits: AWS CodeCommit User Guide, "Quotas".
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.git.api.pull_requests import (
    format_rule,
    get_actor,
    load_current,
    parse_page_size,
    require_open,
    save,
)
from sixfold_functions.git.api.request import ECHO_CHARS_MAX, CodeCommitRequest, Repository
from sixfold_functions.git.model import approval_rules
from sixfold_functions.git.model.entries import (
    TEMPLATE_ASSOCIATIONS,
    TEMPLATES,
    ApprovalRule,
    PullRequest,
    RuleTemplate,
    TemplateAssociation,
)
from sixfold_functions.git.review import pull_requests
from sixfold_functions.shared.aws.operation import Access, Operation, Result
from sixfold_functions.shared.catalog import Change

APPROVALS_MAX = 200
RULES_MAX = 30
CONTENT_CHARS_MAX = 3000
TEMPLATES_MAX = 1000
ASSOCIATIONS_MAX = 25
"""Maximum number of templates for one repository."""
BATCH_MAX = 100
_TEMPLATE_NAME = re.compile(r"[\w.-]{1,100}", re.ASCII)


def _parse_content(request: CodeCommitRequest, member: str, subject: str, previous: str = "") -> str:
    """Validates and returns the text of an approval rule. `member` names the request parameter that has the text.

    `previous` is the text that it replaces.
    """
    expected_hash = request.parameters.get("existingRuleContentSha256")
    if previous and expected_hash not in (None, approval_rules.sha256(previous)):
        raise AwsError("InvalidRuleContentSha256Exception", "The content has changed since you read it; read it again")
    code = f"Invalid{subject.title().replace(' ', '')}ContentException"
    label = f"The JSON in the {subject}"
    if not (length := len(request.parameters[member])):
        raise AwsError(
            code, f"Content for an {subject} is required, but the content of the {subject} was either empty or null."
        )
    if length > CONTENT_CHARS_MAX:
        raise AwsError(code, f"{label} has {length} characters; the limit is {CONTENT_CHARS_MAX}")
    try:
        return approval_rules.normalize(request.parameters[member])
    except msgspec.ValidationError as error:
        raise AwsError(code, f"{label} is no rule: {error}") from None
    except msgspec.DecodeError:
        raise AwsError(
            code, f"{label} is not valid. Review the JSON and make sure it is valid, and then try again."
        ) from None


# Approvals.


async def _load_revision(request: CodeCommitRequest, *, may_be_old: bool = False) -> PullRequest:
    """Returns the pull request that the API call names.

    Raises AwsError if `revisionId` is not the pull request's current revision, unless `may_be_old` is set.
    """
    if not request.parameters["revisionId"]:
        raise AwsError(
            "InvalidRevisionIdException", "A revision ID is required, but the value is either empty or null."
        )
    _, pull = await load_current(request)
    if request.parameters["revisionId"] != pull.revision_id:
        if not may_be_old:
            raise AwsError(
                "RevisionNotCurrentException",
                f"The source of pull request {pull.id} is at {pull.source_commit}, which is another revision; review "
                "it, and take the revisionId from GetPullRequest",
            )
        pull.approvers = []  # an old revision has no approvals any more
        pull.overrider = None
    return pull


async def _update_approval(request: CodeCommitRequest) -> Result:
    pull = await _load_revision(request)
    actor = get_actor(request)
    state = request.parameters["approvalState"]
    require_open(pull)
    if actor.session_id == pull.author.session_id:
        raise AwsError(
            "PullRequestCannotBeApprovedByAuthorException",
            "The approval cannot be applied because the user approving the pull request matches the user who created "
            "the pull request. You cannot approve a pull request that you created.",
        )
    others = [approver for approver in pull.approvers if approver.session_id != actor.session_id]
    pull.approvers = [*others, actor] if state == "APPROVE" else others
    if len(pull.approvers) > APPROVALS_MAX:
        raise AwsError("MaximumNumberOfApprovalsExceededException", f"The limit is {APPROVALS_MAX} approvals")
    metadata = {"revisionId": pull.revision_id, "approvalStatus": state}
    pull.add_event("APPROVAL_STATE_CHANGED", "approvalStateChanged", actor, request.now_s, **metadata)
    await save(request, pull)
    return {}


async def _get_approvals(request: CodeCommitRequest) -> Result:
    pull = await _load_revision(request, may_be_old=True)
    return {"approvals": [{"userArn": approver.arn, "approvalState": "APPROVE"} for approver in pull.approvers]}


async def _override(request: CodeCommitRequest) -> Result:
    pull = await _load_revision(request)
    actor = get_actor(request)
    status = request.parameters["overrideStatus"]
    require_open(pull)
    if (status == "OVERRIDE") == (pull.overrider is not None):
        raise AwsError("OverrideAlreadySetException", f"The override status is {status} already")
    pull.overrider = actor if status == "OVERRIDE" else None
    metadata = {"revisionId": pull.revision_id, "overrideStatus": status}
    pull.add_event("APPROVAL_RULE_OVERRIDDEN", "approvalRuleOverridden", actor, request.now_s, **metadata)
    await save(request, pull)
    return {}


async def _get_override(request: CodeCommitRequest) -> Result:
    overrider = (await _load_revision(request, may_be_old=True)).overrider
    return {"overridden": overrider is not None, "overrider": overrider and overrider.arn}


async def _evaluate(request: CodeCommitRequest) -> Result:
    pull = await _load_revision(request)
    results = pull.evaluate_rules()
    return {
        "evaluation": {
            "approved": all(results.values()),
            "overridden": pull.overrider is not None,
            "approvalRulesSatisfied": [name for name, is_met in results.items() if is_met],
            "approvalRulesNotSatisfied": [name for name, is_met in results.items() if not is_met],
        }
    }


# Rules of one pull request.


async def _load_rule(request: CodeCommitRequest) -> tuple[PullRequest, ApprovalRule | None]:
    """Returns the open pull request and the approval rule that `request` names. The rule is None if it is missing."""
    _, pull = await load_current(request)
    require_open(pull)
    name = request.parameters["approvalRuleName"]
    return pull, next((rule for rule in pull.rules if rule.name == name), None)


async def _create_rule(request: CodeCommitRequest) -> Result:
    pull, rule = await _load_rule(request)
    if rule is not None:
        raise AwsError(
            "ApprovalRuleNameAlreadyExistsException",
            "An approval rule already exists with that name. Approval rule names must be unique within the scope of a "
            "pull request.",
        )
    if len(pull.rules) >= RULES_MAX:
        raise AwsError("NumberOfRulesExceededException", f"A pull request can have {RULES_MAX} approval rules")
    content = _parse_content(request, "approvalRuleContent", "approval rule")
    name = request.parameters["approvalRuleName"]
    rule = ApprovalRule(id=str(uuid.uuid4()), name=name, content=content, created_s=request.now_s)
    stored_rule = pull.put_rule(rule, get_actor(request), request.now_s)
    await save(request, pull)
    return {"approvalRule": format_rule(stored_rule)}


async def _update_rule(request: CodeCommitRequest) -> Result:
    pull, rule = await _load_rule(request)
    if rule is None:
        raise AwsError(
            "ApprovalRuleDoesNotExistException",
            f"No approval rule exists with the following name: {request.parameters['approvalRuleName']}. Verify that you "
            "have provided the correct name, and that you have provided the ID of the pull request where this rule has "
            "been applied.",
        )
    _require_not_from_template(rule, "Modify", "modified on")
    content = _parse_content(request, "newRuleContent", "approval rule", rule.content)
    stored_rule = pull.put_rule(replace(rule, content=content), get_actor(request), request.now_s)
    await save(request, pull)
    return {"approvalRule": format_rule(stored_rule)}


async def _delete_rule(request: CodeCommitRequest) -> Result:
    pull, rule = await _load_rule(request)
    if rule is None:
        return {"approvalRuleId": ""}
    _require_not_from_template(rule, "Delete", "deleted from")
    pull.delete_rule(rule, get_actor(request), request.now_s)
    await save(request, pull)
    return {"approvalRuleId": rule.id}


def _require_not_from_template(rule: ApprovalRule, verb: str, participle: str) -> None:
    if rule.origin is not None:
        raise AwsError(
            f"Cannot{verb}ApprovalRuleFromTemplateException",
            f"The approval rule cannot be {participle} the pull request because it was created by an approval rule template "
            "and automatically applied to the pull request.",
        )


# Templates. In policies, their resource is `*`, as at AWS.


def _find_template(request: CodeCommitRequest, member: str = "approvalRuleTemplateName") -> RuleTemplate | None:
    name = request.parameters[member]
    if not _TEMPLATE_NAME.fullmatch(name):
        raise AwsError(
            "InvalidApprovalRuleTemplateNameException",
            "The name of the approval rule template is not valid. Template names are case sensitive and can be any "
            "valid combination of letters, numbers, periods, underscores, and dashes between 1 and 100 characters in "
            "length. For more information, see the Limits topic in the AWS CodeCommit User Guide.",
        )
    return next(
        (template for template in request.catalog[TEMPLATES].values() if template.name == name),
        None,
    )


def _require_template(request: CodeCommitRequest, member: str = "approvalRuleTemplateName") -> RuleTemplate:
    template = _find_template(request, member)
    if template is None:
        raise AwsError(
            "ApprovalRuleTemplateDoesNotExistException",
            f"No approval rule template exists in this AWS Region with the following name: {request.parameters[member]}. "
            "Make sure that you are signed in to the AWS Region where you created the rule, and then try again.",
        )
    return template


def _parse_unused_name(request: CodeCommitRequest, member: str) -> str:
    if _find_template(request, member) is not None:
        raise AwsError(
            "ApprovalRuleTemplateNameAlreadyExistsException",
            "The approval rule template cannot be created because a template with that name already exists in your AWS "
            "account.",
        )
    return str(request.parameters[member])


def _get_description(request: CodeCommitRequest) -> str | None:
    return request.parameters.get("approvalRuleTemplateDescription") or None


async def _store_template(request: CodeCommitRequest, template: RuleTemplate) -> Result:
    template = replace(template, modified_s=request.now_s, modified_by=get_actor(request).arn)
    await request.commit(TEMPLATES.put(template.id, template))
    return {"approvalRuleTemplate": format_rule(template)}


async def _create_template(request: CodeCommitRequest) -> Result:
    await request.authorize("*")
    template = RuleTemplate(
        id=str(uuid.uuid4()),
        name=_parse_unused_name(request, "approvalRuleTemplateName"),
        content=_parse_content(request, "approvalRuleTemplateContent", "approval rule template"),
        description=_get_description(request),
        created_s=request.now_s,
    )
    if len(request.catalog[TEMPLATES]) >= TEMPLATES_MAX:
        raise AwsError("NumberOfRuleTemplatesExceededException", f"There are {TEMPLATES_MAX} templates; delete some")
    return await _store_template(request, template)


async def _get_template(request: CodeCommitRequest) -> Result:
    await request.authorize("*")
    return {"approvalRuleTemplate": format_rule(_require_template(request))}


async def _update_template_content(request: CodeCommitRequest) -> Result:
    await request.authorize("*")
    template = _require_template(request)
    content = _parse_content(request, "newRuleContent", "approval rule template", template.content)
    return await _store_template(request, replace(template, content=content))


async def _update_template_description(request: CodeCommitRequest) -> Result:
    await request.authorize("*")
    template = _require_template(request)
    return await _store_template(request, replace(template, description=_get_description(request)))


async def _rename_template(request: CodeCommitRequest) -> Result:
    await request.authorize("*")
    template = _require_template(request, "oldApprovalRuleTemplateName")
    name = _parse_unused_name(request, "newApprovalRuleTemplateName")
    return await _store_template(request, replace(template, name=name))


async def _delete_template(request: CodeCommitRequest) -> Result:
    await request.authorize("*")
    template = _find_template(request)
    if template is None:
        return {"approvalRuleTemplateId": ""}
    if _find_associated_repositories(request, template):
        raise AwsError(
            "ApprovalRuleTemplateInUseException",
            "The approval rule template cannot be deleted because it is associated with one or more repositories. You "
            "cannot delete a template if it is associated with a repository. Disassociate the template from all "
            "repositories in your AWS account, and then try again.",
        )
    await request.commit(TEMPLATES.delete(template.id))
    return {"approvalRuleTemplateId": template.id}


def _paginate_names(request: CodeCommitRequest, member: str, names: list[str]) -> Result:
    size = parse_page_size(request)
    try:
        return request.build_page(member, ((name, name) for name in names), size=size)
    except AwsError as error:
        raise AwsError(
            error.code, f"Error parsing next token: {request.parameters['nextToken'][:ECHO_CHARS_MAX]}"
        ) from None


async def _list_templates(request: CodeCommitRequest) -> Result:
    await request.authorize("*")
    names = [template.name for template in request.catalog[TEMPLATES].values()]
    return _paginate_names(request, "approvalRuleTemplateNames", names)


# Templates and repositories.


def _find_associated_repositories(request: CodeCommitRequest, template: RuleTemplate) -> list[str]:
    entries = request.catalog[TEMPLATE_ASSOCIATIONS].values()
    associations = (association for association in entries if template.id in association.template_ids)
    return [
        name
        for association in associations
        if (name := pull_requests.get_current_name(request.repositories, association))
    ]


async def _list_repositories(request: CodeCommitRequest) -> Result:
    await request.authorize("*")
    return _paginate_names(
        request, "repositoryNames", _find_associated_repositories(request, _require_template(request))
    )


async def _list_associated(request: CodeCommitRequest) -> Result:
    templates = request.catalog.list_templates((await request.require_repository()).id)
    return _paginate_names(request, "approvalRuleTemplateNames", [template.name for template in templates])


def _build_association_change(request: CodeCommitRequest, repository: Repository, template: RuleTemplate) -> Change:
    """Returns the catalog change that associates an approval rule template with a repository, or disassociates it."""
    ids = {associated.id for associated in request.catalog.list_templates(repository.id)}
    if "Disassociate" in request.call.operation:
        ids.discard(template.id)
    else:
        ids.add(template.id)
    if len(ids) > ASSOCIATIONS_MAX:
        raise AwsError(
            "MaximumRuleTemplatesAssociatedWithRepositoryException",
            f"Repository {repository.name} has {ASSOCIATIONS_MAX} templates, which is the limit; disassociate one",
        )
    if not ids:
        return TEMPLATE_ASSOCIATIONS.delete(repository.id)
    association = TemplateAssociation(
        repository_id=repository.id, repository=repository.name, template_ids=tuple(sorted(ids))
    )
    return TEMPLATE_ASSOCIATIONS.put(repository.id, association)


async def _associate(request: CodeCommitRequest) -> Result:
    await request.commit(
        _build_association_change(request, await request.require_repository(), _require_template(request))
    )
    return {}


async def _associate_batch(request: CodeCommitRequest) -> Result:
    names = list(dict.fromkeys(request.parameters["repositoryNames"]))
    if not names:
        raise AwsError("RepositoryNamesRequiredException", "repositoryNames is empty; expected at least one name")
    if len(names) > BATCH_MAX:
        raise AwsError(
            "MaximumRepositoryNamesExceededException", f"There are {len(names)} names; the limit is {BATCH_MAX}"
        )
    for name in names:
        await request.authorize_repository(name)
    template = _require_template(request)
    changes = {}
    errors = []
    for name in names:
        try:
            changes[name] = _build_association_change(request, await request.require_repository(name), template)
        except AwsError as error:
            errors.append({"repositoryName": name, "errorCode": error.code, "errorMessage": error.message})
    await request.commit(*changes.values())
    return {"associatedRepositoryNames": list(changes), "disassociatedRepositoryNames": list(changes), "errors": errors}


OPERATIONS: Mapping[str, Operation[CodeCommitRequest]] = {
    "AssociateApprovalRuleTemplateWithRepository": Operation(_associate, Access.LOCKED_WRITE),
    "BatchAssociateApprovalRuleTemplateWithRepositories": Operation(_associate_batch, Access.LOCKED_WRITE),
    "BatchDisassociateApprovalRuleTemplateFromRepositories": Operation(_associate_batch, Access.LOCKED_WRITE),
    "CreateApprovalRuleTemplate": Operation(_create_template, Access.LOCKED_WRITE),
    "CreatePullRequestApprovalRule": Operation(_create_rule, Access.LOCKED_WRITE),
    "DeleteApprovalRuleTemplate": Operation(_delete_template, Access.LOCKED_WRITE),
    "DeletePullRequestApprovalRule": Operation(_delete_rule, Access.LOCKED_WRITE),
    "DisassociateApprovalRuleTemplateFromRepository": Operation(_associate, Access.LOCKED_WRITE),
    "EvaluatePullRequestApprovalRules": Operation(_evaluate, Access.READ),
    "GetApprovalRuleTemplate": Operation(_get_template, Access.READ),
    "GetPullRequestApprovalStates": Operation(_get_approvals, Access.READ),
    "GetPullRequestOverrideState": Operation(_get_override, Access.READ),
    "ListApprovalRuleTemplates": Operation(_list_templates, Access.READ),
    "ListAssociatedApprovalRuleTemplatesForRepository": Operation(_list_associated, Access.READ),
    "ListRepositoriesForApprovalRuleTemplate": Operation(_list_repositories, Access.READ),
    "OverridePullRequestApprovalRules": Operation(_override, Access.LOCKED_WRITE),
    "UpdateApprovalRuleTemplateContent": Operation(_update_template_content, Access.LOCKED_WRITE),
    "UpdateApprovalRuleTemplateDescription": Operation(_update_template_description, Access.LOCKED_WRITE),
    "UpdateApprovalRuleTemplateName": Operation(_rename_template, Access.LOCKED_WRITE),
    "UpdatePullRequestApprovalRuleContent": Operation(_update_rule, Access.LOCKED_WRITE),
    "UpdatePullRequestApprovalState": Operation(_update_approval, Access.LOCKED_WRITE),
}
