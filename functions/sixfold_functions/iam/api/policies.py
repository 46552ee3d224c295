"""IAM API operations for managed policies, for the policies of users, groups and roles, and for simulating them."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from sixfold_events.types.iam import GroupChanged, PolicyChanged, RoleDefined, UserChanged
from sixfold_functions.iam import authorization, aws_policies, directory
from sixfold_functions.iam.api import groups, operation, roles, users
from sixfold_functions.iam.api.operation import Operation, OperationRequest, OperationResult
from sixfold_functions.iam.directory import Group, InvalidEntryError, Managed, Named, Role, User, policy_arn
from sixfold_functions.iam.errors import IamApiError
from sixfold_functions.iam.explain import session_of
from sixfold_functions.policy import condition_keys, document, explain
from sixfold_functions.policy.document import Policy, Request

# Inline policies, and attachments of managed policies.

SIZES_MAX = {"User": 2048, "Group": 5120, "Role": 10_240}
"""AWS's quotas for the characters of all inline policies together, without white space."""
ATTACHED_MAX = 10
"""AWS's quota for managed policies per user, group or role."""

Entity = UserChanged | GroupChanged | RoleDefined


class _Kind:
    """Handles the operations on inline and attached policies for one kind of entity: users, groups or roles."""

    def __init__(
        self, name: str, find: Callable[[OperationRequest], directory.User | directory.Group | directory.Role]
    ) -> None:
        self._name = name
        self._find = find

    def _policies(self, ask: OperationRequest) -> dict[str, str]:
        return dict(self._find(ask).event.policies)

    def _with(self, ask: OperationRequest, policies: dict[str, str]) -> Entity:
        event = self._find(ask).event
        if isinstance(event, RoleDefined):
            changed = replace(event, policies=policies, defined_at_ms=ask.now_ms)
            return operation.valid(directory.role_of, changed)
        if isinstance(event, GroupChanged):
            return operation.valid(directory.group_of, replace(event, policies=policies))
        return operation.valid(directory.user_of, replace(event, policies=policies))

    def put(self, ask: OperationRequest) -> OperationResult:
        """Handles PutUserPolicy, PutGroupPolicy, PutRolePolicy."""
        policies = self._policies(ask) | {ask.parameters["PolicyName"]: ask.parameters["PolicyDocument"]}
        size, most = sum(size_of(text) for text in policies.values()), SIZES_MAX[self._name]
        if size > most:
            name = self._find(ask).name
            raise IamApiError(
                "LimitExceeded", f"Maximum policy size of {most} bytes exceeded for {self._name.lower()} {name}"
            )
        return OperationResult(changes=[self._with(ask, policies)])

    def get(self, ask: OperationRequest) -> OperationResult:
        """Handles GetUserPolicy, GetGroupPolicy, GetRolePolicy."""
        name = ask.parameters["PolicyName"]
        text = self._policies(ask).get(name)
        if text is None:
            raise self._no_policy(name)
        return OperationResult(
            {f"{self._name}Name": self._find(ask).name, "PolicyName": name, "PolicyDocument": operation.document(text)}
        )

    def list_(self, ask: OperationRequest) -> OperationResult:
        """Handles ListUserPolicies, ListGroupPolicies, ListRolePolicies."""
        names = {name: name for name in self._policies(ask)}
        return OperationResult(operation.page(ask, "PolicyNames", names, lambda name: name))

    def delete(self, ask: OperationRequest) -> OperationResult:
        """Handles DeleteUserPolicy, DeleteGroupPolicy, DeleteRolePolicy."""
        policies, name = self._policies(ask), ask.parameters["PolicyName"]
        if policies.pop(name, None) is None:
            raise self._no_policy(name)
        return OperationResult(changes=[self._with(ask, policies)])

    def _no_policy(self, name: str) -> IamApiError:
        return operation.no_such(f"The {self._name.lower()} policy with name {name}")

    def attach(self, ask: OperationRequest) -> OperationResult:
        """Handles AttachUserPolicy, AttachGroupPolicy, AttachRolePolicy. No effect if already attached."""
        event, arn = self._find(ask).event, ask.parameters["PolicyArn"]
        if not arn.startswith("arn:"):
            raise IamApiError("ValidationError", "Invalid ARN:  Could not be parsed!")
        if ask.directory.managed_policy(arn) is None:
            raise IamApiError("NoSuchEntity", f"Policy {arn} does not exist or is not attachable.")
        attached = [each for each in event.attached if each != arn] + [arn]
        operation.check_quota(len(attached), ATTACHED_MAX, f"PoliciesPer{self._name}")
        return OperationResult(changes=[replace(event, attached=attached)])

    def detach(self, ask: OperationRequest) -> OperationResult:
        """Handles DetachUserPolicy, DetachGroupPolicy, DetachRolePolicy."""
        event, arn = self._find(ask).event, ask.parameters["PolicyArn"]
        if arn not in event.attached:
            raise IamApiError("NoSuchEntity", f"Policy {arn} was not found.")
        return OperationResult(changes=[replace(event, attached=[each for each in event.attached if each != arn])])

    def list_attached(self, ask: OperationRequest) -> OperationResult:
        """Handles ListAttachedUserPolicies, ListAttachedGroupPolicies, ListAttachedRolePolicies."""
        arns = {arn: arn for arn in self._find(ask).event.attached}
        return OperationResult(operation.page(ask, "AttachedPolicies", arns, _attached_told))

    def operations(self, operation: Callable[..., Operation]) -> dict[str, Operation]:
        """Returns the IAM API operations on the policies of users, groups or roles, by their AWS names."""
        name = self._name
        return {
            f"Put{name}Policy": operation(self.put, changes=True),
            f"Get{name}Policy": operation(self.get),
            f"List{name}Policies": operation(self.list_),
            f"Delete{name}Policy": operation(self.delete, changes=True),
            f"Attach{name}Policy": operation(self.attach, changes=True),
            f"Detach{name}Policy": operation(self.detach, changes=True),
            f"ListAttached{name}Policies": operation(self.list_attached),
        }


def size_of(text: str) -> int:
    """Returns the size of a policy as AWS counts it for quotas: the number of characters, without white space."""
    return len("".join(text.split()))


def _attached_told(arn: str) -> dict[str, str]:
    return {"PolicyName": arn.rpartition("/")[2], "PolicyArn": arn}


def _of_user(run: Callable[[OperationRequest], OperationResult], *, changes: bool = False) -> Operation:
    return Operation(run, users.resource, changes, lambda ask: {**users.tags(ask), **_policy_arn(ask)})


def _of_group(run: Callable[[OperationRequest], OperationResult], *, changes: bool = False) -> Operation:
    return Operation(run, groups.resource, changes, _policy_arn)


def _of_role(run: Callable[[OperationRequest], OperationResult], *, changes: bool = False) -> Operation:
    return Operation(run, roles.resource, changes, lambda ask: {**roles.tags(ask), **_policy_arn(ask)})


def _policy_arn(ask: OperationRequest) -> dict[str, Any]:
    return {"iam:PolicyARN": (ask.parameters["PolicyArn"],)} if "PolicyArn" in ask.parameters else {}


INLINE_OPERATIONS = {
    **_Kind("User", operation.user_of).operations(_of_user),
    **_Kind("Group", operation.group_of).operations(_of_group),
    **_Kind("Role", operation.role_of).operations(_of_role),
}


POLICIES_MAX, VERSIONS_MAX, SIZE_MAX = 1500, 5, 6144
"""AWS's quotas: policies per account, versions per policy, and characters per document without white space."""


def resource(ask: OperationRequest) -> str:
    """Returns the ARN of the managed policy that the request names, for the permission check."""
    return str(ask.get("PolicyArn") or policy_arn(ask.get("PolicyName", "*"), ask.get("Path", "/")))


def create(ask: OperationRequest) -> OperationResult:
    """Handles CreatePolicy."""
    name, text = ask.parameters["PolicyName"], ask.parameters["PolicyDocument"]
    if operation.taken((each.event.name for each in ask.directory.managed.values()), name):
        raise IamApiError(
            "EntityAlreadyExists", f"A policy called {name} already exists. Duplicate names are not allowed."
        )
    operation.check_quota(len(ask.directory.managed) + 1, POLICIES_MAX, "PoliciesPerAccount")
    operation.check_quota(size_of(text), SIZE_MAX, "PolicySize")
    event = PolicyChanged(
        entry=f"policy/{name}",
        name=name,
        policy_id=operation.unique_id("ANPA", ask.entropy),
        created_at_ms=ask.now_ms,
        updated_at_ms=ask.now_ms,
        document=text,
        versions={"v1": text},
        path=ask.get("Path", "/"),
        description=ask.get("Description", ""),
        tags=operation.merged({}, operation.tags_in(ask)),
    )
    operation.valid(directory.managed_of, event)
    _check_version(text)
    return OperationResult({"Policy": _told(ask, directory.managed_of(event))}, [event])


def get(ask: OperationRequest) -> OperationResult:
    """Handles GetPolicy."""
    return OperationResult({"Policy": _told(ask, _find(ask))})


def list_(ask: OperationRequest) -> OperationResult:
    """Handles ListPolicies."""
    prefix, scope = ask.get("PathPrefix", "/"), ask.get("Scope", "All")
    own = [arn for arn, each in ask.directory.managed.items() if each.event.path.startswith(prefix)]
    of_aws = [arn for arn in aws_policies.listed() if arn.startswith(f"{aws_policies.PREFIX}{prefix}")]
    arns = [*(own if scope != "AWS" else ()), *(of_aws if scope != "Local" else ())]
    if ask.get("OnlyAttached"):
        arns = [arn for arn in arns if _attached_to(ask, arn)]
    return OperationResult(operation.page(ask, "Policies", {arn: arn for arn in arns}, lambda arn: _listed(ask, arn)))


def _listed(ask: OperationRequest, arn: str) -> dict[str, Any]:
    """Formats a policy for ListPolicies. Does not load the document of a policy of AWS, because that is slow."""
    own = ask.directory.managed.get(arn)
    return _told(ask, own or Managed(directory.aws_policy_event(aws_policies.listed()[arn]), ()))


def delete(ask: OperationRequest) -> OperationResult:
    """Handles DeletePolicy. The call is rejected if the policy is attached or has several versions."""
    found = _own(ask)
    if _attached_to(ask, found.arn) or _bounded_by(ask, found.arn):
        raise IamApiError("DeleteConflict", "Cannot delete a policy attached to entities.")
    if len(found.event.versions) > 1:
        raise IamApiError(
            "DeleteConflict",
            "This policy has more than one version. Before you delete a policy, you must delete the "
            "policy's versions. The default version is deleted with the policy.",
        )
    return OperationResult(changes=[replace(found.event, versions={}, tags={}, deleted=True)])


def create_version(ask: OperationRequest) -> OperationResult:
    """Handles CreatePolicyVersion."""
    event, text = _own(ask).event, ask.parameters["PolicyDocument"]
    if len(event.versions) >= VERSIONS_MAX:
        raise IamApiError(
            "LimitExceeded", f"A managed policy can have up to {VERSIONS_MAX} versions. Delete one first."
        )
    operation.check_quota(size_of(text), SIZE_MAX, "PolicySize")
    number = event.versions_made + 1
    version = f"v{number}"
    changed = replace(event, versions={**event.versions, version: text}, updated_at_ms=ask.now_ms, versions_made=number)
    operation.valid(directory.managed_of, replace(changed, document=text))
    _check_version(text)
    if ask.get("SetAsDefault"):
        changed = replace(changed, document=text, default_version=version)
    return OperationResult({"PolicyVersion": _version_told(changed, version, text=False)}, [changed])


def _check_version(text: str) -> None:
    """Raises IamApiError if the `Version` of a policy document is not 2012-10-17, as managed policies require."""
    if json.loads(text).get("Version") != document.VERSION:
        raise IamApiError("MalformedPolicyDocument", f"Policy document must be version {document.VERSION} or greater.")


def get_version(ask: OperationRequest) -> OperationResult:
    """Handles GetPolicyVersion."""
    event = _find(ask).event
    return OperationResult({"PolicyVersion": _version_told(event, _version(ask, event))})


def list_versions(ask: OperationRequest) -> OperationResult:
    """Handles ListPolicyVersions, newest first."""
    event = _find(ask).event
    versions = {f"{10**9 - int(version[1:])}": version for version in event.versions}
    return OperationResult(
        operation.page(ask, "Versions", versions, lambda version: _version_told(event, version, text=False))
    )


def set_default(ask: OperationRequest) -> OperationResult:
    """Handles SetDefaultPolicyVersion."""
    event = _own(ask).event
    version = _version(ask, event)
    changed = replace(event, default_version=version, document=event.versions[version], updated_at_ms=ask.now_ms)
    return OperationResult(changes=[operation.valid(directory.managed_of, changed)])


def delete_version(ask: OperationRequest) -> OperationResult:
    """Handles DeletePolicyVersion."""
    event = _own(ask).event
    version = _version(ask, event)
    if version == event.default_version:
        raise IamApiError("DeleteConflict", "Cannot delete the default version of a policy.")
    return OperationResult(
        changes=[replace(event, versions={each: text for each, text in event.versions.items() if each != version})]
    )


def entities_for(ask: OperationRequest) -> OperationResult:
    """Handles ListEntitiesForPolicy."""
    arn, usage = _find(ask).arn, ask.get("PolicyUsageFilter")
    attached = [] if usage == "PermissionsBoundary" else _attached_to(ask, arn)
    bounded = [] if usage == "PermissionsPolicy" else _bounded_by(ask, arn)
    names = {f"{kind}/{name}": (kind, name, unique_id) for kind, name, unique_id in (*attached, *bounded)}
    wanted = ask.get("EntityFilter")
    names = {key: each for key, each in names.items() if wanted in (None, each[0])}
    page = operation.page(ask, "found", names, lambda each: each)
    found = page.pop("found")
    for kind in ("User", "Group", "Role"):
        page[f"Policy{kind}s"] = [
            {f"{kind}Name": name, f"{kind}Id": unique_id} for each, name, unique_id in found if each == kind
        ]
    return OperationResult(page)


def _find(ask: OperationRequest) -> Managed:
    found = ask.directory.managed_policy(ask.parameters["PolicyArn"])
    if found is None:
        raise IamApiError("NoSuchEntity", f"Policy {ask.parameters['PolicyArn']} was not found.")
    return found


def _own(ask: OperationRequest) -> Managed:
    """Returns the managed policy that the request names. Raises IamApiError if it is missing or belongs to AWS."""
    found = _find(ask)
    if found.arn not in ask.directory.managed:
        raise IamApiError("AccessDenied", f"{found.arn} is a policy of AWS, which cannot be changed.")
    return found


def _version(ask: OperationRequest, event: PolicyChanged) -> str:
    version = str(ask.parameters["VersionId"])
    if version not in event.versions:
        raise IamApiError("NoSuchEntity", f"Policy {ask.parameters['PolicyArn']} version {version} does not exist.")
    return version


_Found = list[tuple[str, str, str]]
"""(kind, name, unique id) of users, groups and roles."""


def _attached_to(ask: OperationRequest, arn: str) -> _Found:
    known = ask.directory
    holders: tuple[User | Group | Role, ...] = (*known.users.values(), *known.groups.values(), *known.roles.values())
    return [_found(each) for each in holders if arn in each.event.attached]


def _bounded_by(ask: OperationRequest, arn: str) -> _Found:
    holders: tuple[User | Role, ...] = (*ask.directory.users.values(), *ask.directory.roles.values())
    return [_found(each) for each in holders if each.event.boundary == arn]


def _found(holder: User | Group | Role) -> tuple[str, str, str]:
    return type(holder).__name__, holder.name, holder.unique_id


def _told(ask: OperationRequest, managed: Managed) -> dict[str, Any]:
    event = managed.event
    return {
        "PolicyName": event.name,
        "PolicyId": event.policy_id,
        "Arn": managed.arn,
        "Path": event.path,
        "DefaultVersionId": event.default_version,
        "AttachmentCount": len(_attached_to(ask, managed.arn)),
        "PermissionsBoundaryUsageCount": len(_bounded_by(ask, managed.arn)),
        "IsAttachable": True,
        "Description": event.description or None,
        "CreateDate": operation.at(event.created_at_ms),
        "UpdateDate": operation.at(event.updated_at_ms),
        "Tags": operation.tags_told(event.tags) or None,
    }


def _version_told(event: PolicyChanged, version: str, *, text: bool = True) -> dict[str, Any]:
    return {
        "Document": operation.document(event.versions[version]) if text else None,
        "VersionId": version,
        "IsDefaultVersion": version == event.default_version,
        "CreateDate": operation.at(event.created_at_ms if version == "v1" else event.updated_at_ms),
    }


def _tags(ask: OperationRequest) -> dict[str, tuple[str, ...]]:
    found = ask.directory.managed.get(ask.parameters["PolicyArn"])
    return {} if found is None else condition_keys.of_resource_tags(found.event.tags)


MANAGED_OPERATIONS = {
    "CreatePolicy": Operation(create, resource, changes=True),
    "GetPolicy": Operation(get, resource, context=_tags),
    "ListPolicies": Operation(list_, lambda _: policy_arn("*")),
    "DeletePolicy": Operation(delete, resource, changes=True, context=_tags),
    "CreatePolicyVersion": Operation(create_version, resource, changes=True, context=_tags),
    "GetPolicyVersion": Operation(get_version, resource, context=_tags),
    "ListPolicyVersions": Operation(list_versions, resource, context=_tags),
    "SetDefaultPolicyVersion": Operation(set_default, resource, changes=True, context=_tags),
    "DeletePolicyVersion": Operation(delete_version, resource, changes=True, context=_tags),
    "ListEntitiesForPolicy": Operation(entities_for, resource, context=_tags),
}


# Simulation. As in AWS, key policies and grants are not included; `sixfold policy explain` includes them.

SIMULATED_CALLS_MAX = 1000
"""Maximum number of actions multiplied by resources in a simulation."""


def simulate(ask: OperationRequest) -> OperationResult:
    """Handles SimulatePrincipalPolicy, with results in pages."""
    if ask.get("PermissionsBoundaryPolicyInputList") or ask.get("ResourcePolicy"):
        raise IamApiError("InvalidInput", "ResourcePolicy and PermissionsBoundaryPolicyInputList are not supported")
    try:
        session = session_of(ask.directory, ask.parameters["PolicySourceArn"], ask.now_ms / 1000, tags={})
        own, boundary, _ = authorization.policies_of(ask.directory, session)
        given = [
            (f"PolicyInputList.{number}", document.permission(text))
            for number, text in enumerate(ask.get("PolicyInputList", ()), 1)
        ]
    except InvalidEntryError as error:
        raise IamApiError("NoSuchEntity", "Unable to retrieve specified IAM entity.") from error
    except document.MalformedPolicyError as error:
        raise IamApiError("InvalidInput", str(error)) from error
    policies = [*((each.label, each.policy) for each in own), *given]
    context = authorization.principal_context(ask.directory, session, ask.now_ms / 1000)
    context |= {
        condition_keys.spelled(each.get("ContextKeyName", "")): tuple(each.get("ContextKeyValues", ()))
        for each in ask.get("ContextEntries", ())
    }
    calls = [
        (action, resource) for action in ask.parameters["ActionNames"] for resource in ask.get("ResourceArns", ["*"])
    ]
    if len(calls) > SIMULATED_CALLS_MAX:
        raise IamApiError(
            "InvalidInput",
            f"The call has {len(calls)} combinations of actions and resources, expected at most {SIMULATED_CALLS_MAX}",
        )
    results = {
        f"{number:05}": _simulated(policies, boundary, Request(action, resource, context))
        for number, (action, resource) in enumerate(calls)
    }
    return OperationResult(operation.page(ask, "EvaluationResults", results, lambda each: each))


def _simulated(policies: list[tuple[str, Policy]], boundary: Named | None, request: Request) -> dict[str, Any]:
    found = explain.findings(policies, request)
    decided = explain.decision(found)
    bounded: dict[str, Any] = {}
    if boundary is not None:
        limit = document.evaluate([boundary.policy], request)
        bounded = {"PermissionsBoundaryDecisionDetail": {"AllowedByPermissionsBoundary": limit.allowed}}
        if limit.denied or (not limit.allowed and decided == "allowed"):
            decided = "explicitDeny" if limit.denied else "implicitDeny"
    effect = "Deny" if decided == "explicitDeny" else "Allow"
    matched = [each for each in found if each.applies and each.effect == effect]
    return {
        "EvalActionName": request.action,
        "EvalResourceName": request.resource,
        "EvalDecision": decided,
        "MatchedStatements": [{"SourcePolicyId": each.source, "SourcePolicyType": "IAM Policy"} for each in matched],
        "MissingContextValues": explain.missing(policies, request),
        **bounded,
    }


def _simulated_entity(ask: OperationRequest) -> str:
    """Returns the ARN of the user or role that is simulated, with its real path instead of the one in the request."""
    named = str(ask.parameters["PolicySourceArn"])
    try:
        return authorization.principal_arn(session_of(ask.directory, named, ask.now_ms / 1000, tags={}))
    except InvalidEntryError:
        return named


SIMULATION_OPERATIONS = {"SimulatePrincipalPolicy": Operation(simulate, _simulated_entity)}
