"""Operations on approvals, on the approval rules of pull requests, and on rule templates with their repositories.

Source of the limits: AWS CodeCommit User Guide, "Quotas".
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Mapping

import msgspec

from sixfold.gateway.aws.service import AwsError
from sixfold_functions.git.api.pull_requests import actor_of, current, page_size, require_open, save
from sixfold_functions.git.api.request import SHOWN_CHARS_MAX, Operation, Repository, Request, Result
from sixfold_functions.git.catalog import Change, Document
from sixfold_functions.git.review import approval_rules, pull_requests
from sixfold_functions.git.review.approval_rules import ASSOCIATION, TEMPLATE
from sixfold_functions.git.review.pull_requests import PullRequest

APPROVALS_MAX = 200
RULES_MAX = 30
CONTENT_CHARS_MAX = 3000
TEMPLATES_MAX = 1000
ASSOCIATIONS_MAX = 25
"""Maximum number of templates for one repository."""
BATCH_MAX = 100
_TEMPLATE_NAME = re.compile(r"[\w.-]{1,100}", re.ASCII)


def _content(request: Request, member: str, subject: str, before: Document | None = None) -> str:
    """Validates and returns the text of an approval rule. `member` names the request parameter that has the text.

    `before` is the rule or template that the text replaces.
    """
    if before and request.given.get("existingRuleContentSha256") not in (None, before["ruleContentSha256"]):
        raise AwsError("InvalidRuleContentSha256Exception", "The content has changed since you read it; read it again")
    code, what = f"Invalid{subject.title().replace(' ', '')}ContentException", f"The JSON in the {subject}"
    if not (length := len(request.given[member])):
        raise AwsError(
            code, f"Content for an {subject} is required, but the content of the {subject} was either empty or null."
        )
    if length > CONTENT_CHARS_MAX:
        raise AwsError(code, f"{what} has {length} characters; the limit is {CONTENT_CHARS_MAX}")
    try:
        return approval_rules.normalized(request.given[member])
    except msgspec.ValidationError as error:
        raise AwsError(code, f"{what} is no rule: {error}") from None
    except msgspec.DecodeError:
        raise AwsError(
            code, f"{what} is not valid. Review the JSON and make sure it is valid, and then try again."
        ) from None


# Approvals.


async def _revision(request: Request, *, may_be_old: bool = False) -> PullRequest:
    """Returns the pull request that the API call names.

    Raises AwsError if `revisionId` is not the pull request's current revision, unless `may_be_old` is set.
    """
    if not request.given["revisionId"]:
        raise AwsError(
            "InvalidRevisionIdException", "A revision ID is required, but the value is either empty or null."
        )
    _, pull = await current(request)
    if request.given["revisionId"] != pull.revision_id:
        if not may_be_old:
            raise AwsError(
                "RevisionNotCurrentException",
                f"The source of pull request {pull.id} is at {pull.source_commit}, which is another revision; review "
                "it, and take the revisionId from GetPullRequest",
            )
        pull.approvers, pull.overrider = [], None  # an old revision has no approvals any more
    return pull


async def _update_approval(request: Request) -> Result:
    pull, actor, state = await _revision(request), actor_of(request), request.given["approvalState"]
    require_open(pull)
    if actor.arn == pull.author.arn:
        raise AwsError(
            "PullRequestCannotBeApprovedByAuthorException",
            "The approval cannot be applied because the user approving the pull request matches the user who created "
            "the pull request. You cannot approve a pull request that you created.",
        )
    pull.approvers = [each for each in pull.approvers if each.arn != actor.arn] + [actor] * (state == "APPROVE")
    if len(pull.approvers) > APPROVALS_MAX:
        raise AwsError("MaximumNumberOfApprovalsExceededException", f"The limit is {APPROVALS_MAX} approvals")
    metadata = {"revisionId": pull.revision_id, "approvalStatus": state}
    pull.note("APPROVAL_STATE_CHANGED", "approvalStateChanged", actor, request.now_s, **metadata)
    await save(request, pull)
    return {}


async def _get_approvals(request: Request) -> Result:
    pull = await _revision(request, may_be_old=True)
    return {"approvals": [{"userArn": each.arn, "approvalState": "APPROVE"} for each in pull.approvers]}


async def _override(request: Request) -> Result:
    pull, actor, status = await _revision(request), actor_of(request), request.given["overrideStatus"]
    require_open(pull)
    if (status == "OVERRIDE") == (pull.overrider is not None):
        raise AwsError("OverrideAlreadySetException", f"The override status is {status} already")
    pull.overrider = actor if status == "OVERRIDE" else None
    metadata = {"revisionId": pull.revision_id, "overrideStatus": status}
    pull.note("APPROVAL_RULE_OVERRIDDEN", "approvalRuleOverridden", actor, request.now_s, **metadata)
    await save(request, pull)
    return {}


async def _get_override(request: Request) -> Result:
    overrider = (await _revision(request, may_be_old=True)).overrider
    return {"overridden": overrider is not None, "overrider": overrider and overrider.arn}


async def _evaluate(request: Request) -> Result:
    pull = await _revision(request)
    results = pull.rule_results()
    return {
        "evaluation": {
            "approved": all(results.values()),
            "overridden": pull.overrider is not None,
            "approvalRulesSatisfied": [name for name, is_met in results.items() if is_met],
            "approvalRulesNotSatisfied": [name for name, is_met in results.items() if not is_met],
        }
    }


# Rules of one pull request.


async def _rule(request: Request) -> tuple[PullRequest, Document | None]:
    """Returns the open pull request and the approval rule that `request` names. The rule is None if it is missing."""
    _, pull = await current(request)
    require_open(pull)
    name = request.given["approvalRuleName"]
    return pull, next((each for each in pull.rules if each["approvalRuleName"] == name), None)


async def _create_rule(request: Request) -> Result:
    pull, rule = await _rule(request)
    if rule is not None:
        raise AwsError(
            "ApprovalRuleNameAlreadyExistsException",
            "An approval rule already exists with that name. Approval rule names must be unique within the scope of a "
            "pull request.",
        )
    if len(pull.rules) >= RULES_MAX:
        raise AwsError("NumberOfRulesExceededException", f"A pull request can have {RULES_MAX} approval rules")
    content = _content(request, "approvalRuleContent", "approval rule")
    rule = {"approvalRuleId": str(uuid.uuid4()), "approvalRuleName": request.given["approvalRuleName"]}
    stored = pull.put_rule(rule, content, actor_of(request), request.now_s)
    await save(request, pull)
    return {"approvalRule": stored}


async def _update_rule(request: Request) -> Result:
    pull, rule = await _rule(request)
    if rule is None:
        raise AwsError(
            "ApprovalRuleDoesNotExistException",
            f"No approval rule exists with the following name: {request.given['approvalRuleName']}. Verify that you "
            "have provided the correct name, and that you have provided the ID of the pull request where this rule has "
            "been applied.",
        )
    _require_own(rule, "Modify", "modified on")
    content = _content(request, "newRuleContent", "approval rule", rule)
    stored = pull.put_rule(rule, content, actor_of(request), request.now_s)
    await save(request, pull)
    return {"approvalRule": stored}


async def _delete_rule(request: Request) -> Result:
    pull, rule = await _rule(request)
    if rule is None:
        return {"approvalRuleId": ""}
    _require_own(rule, "Delete", "deleted from")
    pull.delete_rule(rule, actor_of(request), request.now_s)
    await save(request, pull)
    return {"approvalRuleId": rule["approvalRuleId"]}


def _require_own(rule: Document, verb: str, done: str) -> None:
    if "originApprovalRuleTemplate" in rule:
        raise AwsError(
            f"Cannot{verb}ApprovalRuleFromTemplateException",
            f"The approval rule cannot be {done} the pull request because it was created by an approval rule template "
            "and automatically applied to the pull request.",
        )


# Templates. In policies, their resource is `*`, as at AWS.


def _find_template(request: Request, member: str = "approvalRuleTemplateName") -> Document | None:
    name = request.given[member]
    if not _TEMPLATE_NAME.fullmatch(name):
        raise AwsError(
            "InvalidApprovalRuleTemplateNameException",
            "The name of the approval rule template is not valid. Template names are case sensitive and can be any "
            "valid combination of letters, numbers, periods, underscores, and dashes between 1 and 100 characters in "
            "length. For more information, see the Limits topic in the AWS CodeCommit User Guide.",
        )
    return next(
        (each for each in request.known.all(TEMPLATE).values() if each["approvalRuleTemplateName"] == name), None
    )


def _template(request: Request, member: str = "approvalRuleTemplateName") -> Document:
    found = _find_template(request, member)
    if found is None:
        raise AwsError(
            "ApprovalRuleTemplateDoesNotExistException",
            f"No approval rule template exists in this AWS Region with the following name: {request.given[member]}. "
            "Make sure that you are signed in to the AWS Region where you created the rule, and then try again.",
        )
    return found


def _free_name(request: Request, member: str) -> Document:
    if _find_template(request, member) is not None:
        raise AwsError(
            "ApprovalRuleTemplateNameAlreadyExistsException",
            "The approval rule template cannot be created because a template with that name already exists in your AWS "
            "account.",
        )
    return {"approvalRuleTemplateName": request.given[member]}


def _template_content(request: Request, member: str, before: Document | None = None) -> Document:
    content = _content(request, member, "approval rule template", before)
    return {"approvalRuleTemplateContent": content, "ruleContentSha256": approval_rules.sha256(content)}


def _description(request: Request) -> Document:
    return {"approvalRuleTemplateDescription": request.given.get("approvalRuleTemplateDescription") or None}


async def _store_template(request: Request, template: Document) -> Result:
    stored = template | {"lastModifiedDate": request.now_s, "lastModifiedUser": actor_of(request).arn}
    await request.commit((TEMPLATE, stored["approvalRuleTemplateId"], stored))
    return {"approvalRuleTemplate": stored}


async def _create_template(request: Request) -> Result:
    await request.allow("*")
    template = _free_name(request, "approvalRuleTemplateName") | _template_content(
        request, "approvalRuleTemplateContent"
    )
    if len(request.known.all(TEMPLATE)) >= TEMPLATES_MAX:
        raise AwsError("NumberOfRuleTemplatesExceededException", f"There are {TEMPLATES_MAX} templates; delete some")
    new = {"approvalRuleTemplateId": str(uuid.uuid4()), "creationDate": request.now_s}
    return await _store_template(request, template | _description(request) | new)


async def _get_template(request: Request) -> Result:
    await request.allow("*")
    return {"approvalRuleTemplate": _template(request)}


async def _update_template_content(request: Request) -> Result:
    await request.allow("*")
    template = _template(request)
    return await _store_template(request, template | _template_content(request, "newRuleContent", template))


async def _update_template_description(request: Request) -> Result:
    await request.allow("*")
    return await _store_template(request, _template(request) | _description(request))


async def _rename_template(request: Request) -> Result:
    await request.allow("*")
    template = _template(request, "oldApprovalRuleTemplateName")
    return await _store_template(request, template | _free_name(request, "newApprovalRuleTemplateName"))


async def _delete_template(request: Request) -> Result:
    await request.allow("*")
    template = _find_template(request)
    if template is None:
        return {"approvalRuleTemplateId": ""}
    if _repositories_of(request, template):
        raise AwsError(
            "ApprovalRuleTemplateInUseException",
            "The approval rule template cannot be deleted because it is associated with one or more repositories. You "
            "cannot delete a template if it is associated with a repository. Disassociate the template from all "
            "repositories in your AWS account, and then try again.",
        )
    await request.commit((TEMPLATE, template["approvalRuleTemplateId"], None))
    return {"approvalRuleTemplateId": template["approvalRuleTemplateId"]}


def _page_of_names(request: Request, member: str, names: list[str]) -> Result:
    size = page_size(request)
    try:
        return request.page(member, ((name, name) for name in names), size=size)
    except AwsError as error:
        raise AwsError(
            error.code, f"Error parsing next token: {request.given['nextToken'][:SHOWN_CHARS_MAX]}"
        ) from None


async def _list_templates(request: Request) -> Result:
    await request.allow("*")
    names = [each["approvalRuleTemplateName"] for each in request.known.all(TEMPLATE).values()]
    return _page_of_names(request, "approvalRuleTemplateNames", names)


# Templates and repositories.


def _repositories_of(request: Request, template: Document) -> list[str]:
    entries = request.known.all(ASSOCIATION).values()
    using = (each for each in entries if template["approvalRuleTemplateId"] in each["templateIds"])
    return [name for each in using if (name := pull_requests.current_name(request.repositories, each))]


async def _list_repositories(request: Request) -> Result:
    await request.allow("*")
    return _page_of_names(request, "repositoryNames", _repositories_of(request, _template(request)))


async def _list_associated(request: Request) -> Result:
    templates = approval_rules.templates_of(request.known, (await request.repository()).id)
    return _page_of_names(
        request, "approvalRuleTemplateNames", [each["approvalRuleTemplateName"] for each in templates]
    )


def _association(request: Request, repository: Repository, template: Document) -> Change:
    """Returns the catalog change that associates an approval rule template with a repository, or disassociates it."""
    ids = {each["approvalRuleTemplateId"] for each in approval_rules.templates_of(request.known, repository.id)}
    own = {template["approvalRuleTemplateId"]}
    ids = ids - own if "Disassociate" in request.call.operation else ids | own
    if len(ids) > ASSOCIATIONS_MAX:
        raise AwsError(
            "MaximumRuleTemplatesAssociatedWithRepositoryException",
            f"Repository {repository.name} has {ASSOCIATIONS_MAX} templates, which is the limit; disassociate one",
        )
    entry = {"repositoryId": repository.id, "repository": repository.name, "templateIds": sorted(ids)}
    return ASSOCIATION, repository.id, entry if ids else None


async def _associate(request: Request) -> Result:
    await request.commit(_association(request, await request.repository(), _template(request)))
    return {}


async def _associate_batch(request: Request) -> Result:
    names = list(dict.fromkeys(request.given["repositoryNames"]))
    if not names:
        raise AwsError("RepositoryNamesRequiredException", "repositoryNames is empty; expected at least one name")
    if len(names) > BATCH_MAX:
        raise AwsError(
            "MaximumRepositoryNamesExceededException", f"There are {len(names)} names; the limit is {BATCH_MAX}"
        )
    for name in names:
        await request.allow_repository(name)
    template, changes, errors = _template(request), {}, []
    for name in names:
        try:
            changes[name] = _association(request, await request.repository(name), template)
        except AwsError as error:
            errors.append({"repositoryName": name, "errorCode": error.code, "errorMessage": error.message})
    await request.commit(*changes.values())
    return {"associatedRepositoryNames": list(changes), "disassociatedRepositoryNames": list(changes), "errors": errors}


OPERATIONS: Mapping[str, Operation] = {
    "AssociateApprovalRuleTemplateWithRepository": _associate,
    "BatchAssociateApprovalRuleTemplateWithRepositories": _associate_batch,
    "BatchDisassociateApprovalRuleTemplateFromRepositories": _associate_batch,
    "CreateApprovalRuleTemplate": _create_template,
    "CreatePullRequestApprovalRule": _create_rule,
    "DeleteApprovalRuleTemplate": _delete_template,
    "DeletePullRequestApprovalRule": _delete_rule,
    "DisassociateApprovalRuleTemplateFromRepository": _associate,
    "EvaluatePullRequestApprovalRules": _evaluate,
    "GetApprovalRuleTemplate": _get_template,
    "GetPullRequestApprovalStates": _get_approvals,
    "GetPullRequestOverrideState": _get_override,
    "ListApprovalRuleTemplates": _list_templates,
    "ListAssociatedApprovalRuleTemplatesForRepository": _list_associated,
    "ListRepositoriesForApprovalRuleTemplate": _list_repositories,
    "OverridePullRequestApprovalRules": _override,
    "UpdateApprovalRuleTemplateContent": _update_template_content,
    "UpdateApprovalRuleTemplateDescription": _update_template_description,
    "UpdateApprovalRuleTemplateName": _rename_template,
    "UpdatePullRequestApprovalRuleContent": _update_rule,
    "UpdatePullRequestApprovalState": _update_approval,
}
