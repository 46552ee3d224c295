"""IAM API operations for managed policies, for the policies of users, groups and roles, and for simulating them."""

from __future__ import annotations

import functools
import json
from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold_events.types.iam import GroupChanged, PolicyChanged, RoleDefined, UserChanged
from sixfold_functions.iam import authorization, aws_policies, directory
from sixfold_functions.iam.api import groups, operation, roles, users
from sixfold_functions.iam.api.operation import Operation, OperationRequest, OperationResult
from sixfold_functions.iam.directory import (
    ATTACHED,
    BOUNDARY,
    Group,
    InvalidEntryError,
    ManagedPolicy,
    NamedPolicy,
    Role,
    User,
    format_policy_arn,
)
from sixfold_functions.iam.explain import build_session
from sixfold_functions.shared.policy import condition_keys, document, explain
from sixfold_functions.shared.policy.document import Policy, Request

# Inline policies, and attachments of managed policies.

SIZES_MAX = {"User": 2048, "Group": 5120, "Role": 10_240}
"""AWS's quotas for the characters of all inline policies together, without white space."""
ATTACHED_MAX = 10
"""AWS's quota for managed policies per user, group or role."""

Entity = UserChanged | GroupChanged | RoleDefined


class _EntityKind:
    """Handles the operations on inline and attached policies for one kind of entity: users, groups or roles."""

    def __init__(
        self, name: str, find: Callable[[OperationRequest], directory.User | directory.Group | directory.Role]
    ) -> None:
        self._name = name
        self._find = find

    def _with_policies(self, request: OperationRequest, policies: dict[str, str]) -> Entity:
        event = self._find(request).event
        if isinstance(event, RoleDefined):
            changed = replace(event, policies=policies, defined_at_ms=request.now_ms)
            return operation.validate_policy(directory.parse_role, changed)
        if isinstance(event, GroupChanged):
            return operation.validate_policy(directory.parse_group, replace(event, policies=policies))
        return operation.validate_policy(directory.parse_user, replace(event, policies=policies))

    def put(self, request: OperationRequest) -> OperationResult:
        """Handles PutUserPolicy, PutGroupPolicy, PutRolePolicy."""
        policies = self._find(request).event.policies | {
            request.parameters["PolicyName"]: request.parameters["PolicyDocument"]
        }
        size = sum(compute_policy_size(text) for text in policies.values())
        size_max = SIZES_MAX[self._name]
        if size > size_max:
            name = self._find(request).name
            raise AwsError(
                "LimitExceeded", f"Maximum policy size of {size_max} bytes exceeded for {self._name.lower()} {name}"
            )
        return OperationResult(changes=[self._with_policies(request, policies)])

    def get(self, request: OperationRequest) -> OperationResult:
        """Handles GetUserPolicy, GetGroupPolicy, GetRolePolicy."""
        name = request.parameters["PolicyName"]
        text = self._find(request).event.policies.get(name)
        if text is None:
            raise self._no_policy_error(name)
        return OperationResult(
            {
                f"{self._name}Name": self._find(request).name,
                "PolicyName": name,
                "PolicyDocument": operation.encode_document(text),
            }
        )

    def list_(self, request: OperationRequest) -> OperationResult:
        """Handles ListUserPolicies, ListGroupPolicies, ListRolePolicies."""
        names = {name: name for name in self._find(request).event.policies}
        return OperationResult(operation.paginate(request, "PolicyNames", names, lambda name: name))

    def delete(self, request: OperationRequest) -> OperationResult:
        """Handles DeleteUserPolicy, DeleteGroupPolicy, DeleteRolePolicy."""
        policies = dict(self._find(request).event.policies)
        name = request.parameters["PolicyName"]
        if policies.pop(name, None) is None:
            raise self._no_policy_error(name)
        return OperationResult(changes=[self._with_policies(request, policies)])

    def _no_policy_error(self, name: str) -> AwsError:
        return operation.not_found_error(f"The {self._name.lower()} policy with name {name}")

    def attach(self, request: OperationRequest) -> OperationResult:
        """Handles AttachUserPolicy, AttachGroupPolicy, AttachRolePolicy. No effect if already attached."""
        event = self._find(request).event
        arn = request.parameters["PolicyArn"]
        if request.directory.find_managed_policy(arn) is None:
            raise AwsError("NoSuchEntity", f"Policy {arn} does not exist or is not attachable.")
        operation.check_attachable(arn)
        attached = [attached_arn for attached_arn in event.attached if attached_arn != arn] + [arn]
        operation.check_quota(len(attached), ATTACHED_MAX, f"PoliciesPer{self._name}")
        return OperationResult(changes=[replace(event, attached=attached)])

    def detach(self, request: OperationRequest) -> OperationResult:
        """Handles DetachUserPolicy, DetachGroupPolicy, DetachRolePolicy."""
        event = self._find(request).event
        arn = request.parameters["PolicyArn"]
        if arn not in event.attached:
            raise AwsError("NoSuchEntity", f"Policy {arn} was not found.")
        return OperationResult(
            changes=[replace(event, attached=[attached_arn for attached_arn in event.attached if attached_arn != arn])]
        )

    def list_attached(self, request: OperationRequest) -> OperationResult:
        """Handles ListAttachedUserPolicies, ListAttachedGroupPolicies, ListAttachedRolePolicies."""
        attached = {arn: arn for arn in self._find(request).event.attached}
        arns = operation.filter_by_path_prefix(request, attached, _parse_path)
        return OperationResult(operation.paginate(request, "AttachedPolicies", arns, _format_attachment))

    def build_operations(
        self,
        resource: Callable[[OperationRequest], str],
        build_entity_keys: Callable[[OperationRequest], Mapping[str, tuple[str, ...]]] = lambda _: {},
    ) -> dict[str, Operation]:
        """Returns the IAM API operations on the policies of users, groups or roles, by their AWS names."""

        def build_keys(request: OperationRequest) -> dict[str, tuple[str, ...]]:
            arn_key = {"iam:PolicyARN": (request.parameters["PolicyArn"],)} if "PolicyArn" in request.parameters else {}
            return {**build_entity_keys(request), **arn_key}

        operation = functools.partial(Operation, resource=resource, context=build_keys)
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


def compute_policy_size(text: str) -> int:
    """Returns the size of a policy as AWS counts it for quotas: the number of characters, without white space."""
    return len("".join(text.split()))


def _parse_path(arn: str) -> str:
    return arn[arn.index("/") : arn.rindex("/") + 1]


def _format_attachment(arn: str) -> dict[str, str]:
    return {"PolicyName": arn.rpartition("/")[2], "PolicyArn": arn}


INLINE_OPERATIONS = {
    **_EntityKind("User", operation.get_user).build_operations(users.resource, users.build_condition_keys),
    **_EntityKind("Group", operation.get_group).build_operations(groups.resource),
    **_EntityKind("Role", operation.get_role).build_operations(roles.resource, roles.build_condition_keys),
}


POLICIES_MAX = 1500
VERSIONS_MAX = 5
SIZE_MAX = 6144
"""AWS's quotas: policies per account, versions per policy, and characters per document without white space."""


def resource(request: OperationRequest) -> str:
    """Returns the ARN of the managed policy that the request names, for the permission check."""
    return str(request.get("PolicyArn") or format_policy_arn(request.get("PolicyName", "*"), request.get("Path", "/")))


def create(request: OperationRequest) -> OperationResult:
    """Handles CreatePolicy."""
    name = request.parameters["PolicyName"]
    text = request.parameters["PolicyDocument"]
    if operation.is_name_in_use((policy.event.name for policy in request.directory.managed.values()), name):
        raise AwsError(
            "EntityAlreadyExists", f"A policy called {name} already exists. Duplicate names are not allowed."
        )
    operation.check_quota(len(request.directory.managed) + 1, POLICIES_MAX, "PoliciesPerAccount")
    operation.check_quota(compute_policy_size(text), SIZE_MAX, "PolicySize")
    event = PolicyChanged(
        entry=f"policy/{name}",
        name=name,
        policy_id=operation.generate_unique_id("ANPA", request.entropy),
        created_at_ms=request.now_ms,
        updated_at_ms=request.now_ms,
        document=text,
        versions={"v1": text},
        path=request.get("Path", "/"),
        description=request.get("Description", ""),
        tags=operation.add_request_tags(request, {}),
    )
    operation.validate_policy(directory.parse_managed_policy, event)
    _check_version(text)
    return OperationResult({"Policy": _format_policy(request, directory.parse_managed_policy(event))}, [event])


def get(request: OperationRequest) -> OperationResult:
    """Handles GetPolicy."""
    return OperationResult({"Policy": _format_policy(request, _find(request))})


def list_(request: OperationRequest) -> OperationResult:
    """Handles ListPolicies."""
    prefix = request.get("PathPrefix", "/")
    scope = request.get("Scope", "All")
    local_arns = [arn for arn, policy in request.directory.managed.items() if policy.event.path.startswith(prefix)]
    aws_arns = [arn for arn in aws_policies.list_all() if arn.startswith(f"{aws_policies.PREFIX}{prefix}")]
    arns = [*(local_arns if scope != "AWS" else ()), *(aws_arns if scope != "Local" else ())]
    usage = request.get("PolicyUsageFilter")
    if usage or request.get("OnlyAttached"):
        arns = [arn for arn in arns if _list_holders(request, arn, usage)]
    return OperationResult(
        operation.paginate(request, "Policies", {arn: arn for arn in arns}, lambda arn: _format_summary(request, arn))
    )


def _format_summary(request: OperationRequest, arn: str) -> dict[str, Any]:
    """Formats a policy for ListPolicies. Does not load the document of a policy of AWS, because that is slow."""
    local = request.directory.managed.get(arn)
    policy = local or ManagedPolicy(directory.to_policy_event(aws_policies.list_all()[arn]), ())
    return {**_format_policy(request, policy), "Description": None, "Tags": None}


def delete(request: OperationRequest) -> OperationResult:
    """Handles DeletePolicy. The call is rejected if the policy is attached or has several versions."""
    policy = _find_local(request)
    if _list_holders(request, policy.arn, None):
        raise AwsError("DeleteConflict", "Cannot delete a policy attached to entities.")
    if len(policy.event.versions) > 1:
        raise AwsError(
            "DeleteConflict",
            "This policy has more than one version. Before you delete a policy, you must delete the "
            "policy's versions. The default version is deleted with the policy.",
        )
    return OperationResult(changes=[replace(policy.event, versions={}, tags={}, deleted=True)])


def create_version(request: OperationRequest) -> OperationResult:
    """Handles CreatePolicyVersion."""
    event = _find_local(request).event
    text = request.parameters["PolicyDocument"]
    keys = {version: key for version, key in event.idempotency_keys.items() if version in event.versions}
    if created := next((version for version, key in keys.items() if key == request.idempotency_key), None):
        return OperationResult({"PolicyVersion": _format_version(event, created, text=False)})
    if len(event.versions) >= VERSIONS_MAX:
        raise AwsError("LimitExceeded", f"A managed policy can have up to {VERSIONS_MAX} versions. Delete one first.")
    operation.check_quota(compute_policy_size(text), SIZE_MAX, "PolicySize")
    number = event.version_count + 1
    version = f"v{number}"
    changed = replace(
        event,
        versions={**event.versions, version: text},
        updated_at_ms=request.now_ms,
        version_count=number,
        idempotency_keys={**keys, version: request.idempotency_key},
    )
    operation.validate_policy(directory.parse_managed_policy, replace(changed, document=text))
    _check_version(text)
    if request.get("SetAsDefault"):
        changed = replace(changed, document=text, default_version=version)
    return OperationResult({"PolicyVersion": _format_version(changed, version, text=False)}, [changed])


def _check_version(text: str) -> None:
    """Raises AwsError if the `Version` of a policy document is not 2012-10-17, as managed policies require."""
    if json.loads(text).get("Version") != document.VERSION:
        raise AwsError("MalformedPolicyDocument", f"Policy document must be version {document.VERSION} or greater.")


def get_version(request: OperationRequest) -> OperationResult:
    """Handles GetPolicyVersion."""
    event = _find(request).event
    return OperationResult({"PolicyVersion": _format_version(event, _require_version(request, event))})


def list_versions(request: OperationRequest) -> OperationResult:
    """Handles ListPolicyVersions, newest first."""
    event = _find(request).event
    versions = {f"{10**9 - int(version[1:])}": version for version in event.versions}
    return OperationResult(
        operation.paginate(request, "Versions", versions, lambda version: _format_version(event, version, text=False))
    )


def set_default(request: OperationRequest) -> OperationResult:
    """Handles SetDefaultPolicyVersion."""
    event = _find_local(request).event
    version = _require_version(request, event)
    changed = replace(event, default_version=version, document=event.versions[version], updated_at_ms=request.now_ms)
    return OperationResult(changes=[operation.validate_policy(directory.parse_managed_policy, changed)])


def delete_version(request: OperationRequest) -> OperationResult:
    """Handles DeletePolicyVersion."""
    event = _find_local(request).event
    version = _require_version(request, event)
    if version == event.default_version:
        raise AwsError("DeleteConflict", "Cannot delete the default version of a policy.")
    return OperationResult(
        changes=[
            replace(
                event,
                versions={version_id: text for version_id, text in event.versions.items() if version_id != version},
            )
        ]
    )


def list_entities(request: OperationRequest) -> OperationResult:
    """Handles ListEntitiesForPolicy."""
    arn = _find(request).arn
    holders = {
        f"{type(holder).__name__}/{holder.name}": holder
        for holder in _list_holders(request, arn, request.get("PolicyUsageFilter"))
        if request.get("EntityFilter") in (None, type(holder).__name__)
    }
    holders = operation.filter_by_path_prefix(request, holders, lambda holder: holder.event.path)
    page = operation.paginate(request, "Entities", holders, lambda holder: holder)
    entities = page.pop("Entities")
    for kind in ("User", "Group", "Role"):
        page[f"Policy{kind}s"] = [
            {f"{kind}Name": holder.name, f"{kind}Id": holder.unique_id}
            for holder in entities
            if type(holder).__name__ == kind
        ]
    return OperationResult(page)


def _find(request: OperationRequest) -> ManagedPolicy:
    policy = request.directory.find_managed_policy(request.parameters["PolicyArn"])
    if policy is None:
        raise AwsError("NoSuchEntity", f"Policy {request.parameters['PolicyArn']} was not found.")
    return policy


def _find_local(request: OperationRequest) -> ManagedPolicy:
    """Returns the managed policy that the request names. Raises AwsError if it is missing or belongs to AWS."""
    policy = _find(request)
    if policy.arn not in request.directory.managed:
        raise AwsError("AccessDenied", f"{policy.arn} is a policy of AWS, which cannot be changed.")
    return policy


def _require_version(request: OperationRequest, event: PolicyChanged) -> str:
    version = str(request.parameters["VersionId"])
    if version not in event.versions:
        raise AwsError("NoSuchEntity", f"Policy {request.parameters['PolicyArn']} version {version} does not exist.")
    return version


def _list_holders(request: OperationRequest, arn: str, usage: str | None) -> list[User | Group | Role]:
    """Returns those who have a managed policy with `usage`, or with any usage if it is None."""
    usages = [usage] if usage else [ATTACHED, BOUNDARY]
    return [holder for name in usages for holder in request.directory.holders.get((arn, name), ())]


def _format_policy(request: OperationRequest, managed: ManagedPolicy) -> dict[str, Any]:
    event = managed.event
    holders = request.directory.holders
    return {
        "PolicyName": event.name,
        "PolicyId": event.policy_id,
        "Arn": managed.arn,
        "Path": event.path,
        "DefaultVersionId": event.default_version,
        "AttachmentCount": len(holders.get((managed.arn, ATTACHED), ())),
        "PermissionsBoundaryUsageCount": len(holders.get((managed.arn, BOUNDARY), ())),
        "IsAttachable": True,
        "Description": event.description or None,
        "CreateDate": operation.to_datetime(event.created_at_ms),
        "UpdateDate": operation.to_datetime(event.updated_at_ms),
        "Tags": operation.format_tags(event.tags) or None,
    }


def _format_version(event: PolicyChanged, version: str, *, text: bool = True) -> dict[str, Any]:
    return {
        "Document": operation.encode_document(event.versions[version]) if text else None,
        "VersionId": version,
        "IsDefaultVersion": version == event.default_version,
        "CreateDate": operation.to_datetime(event.created_at_ms if version == "v1" else event.updated_at_ms),
    }


def _build_tag_keys(request: OperationRequest) -> dict[str, tuple[str, ...]]:
    policy = request.directory.managed.get(request.parameters["PolicyArn"])
    return {} if policy is None else condition_keys.from_resource_tags(policy.event.tags)


MANAGED_OPERATIONS = {
    "CreatePolicy": Operation(create, resource, changes=True),
    "GetPolicy": Operation(get, resource, context=_build_tag_keys),
    "ListPolicies": Operation(list_, lambda _: format_policy_arn("*")),
    "DeletePolicy": Operation(delete, resource, changes=True, context=_build_tag_keys),
    "CreatePolicyVersion": Operation(create_version, resource, changes=True, context=_build_tag_keys),
    "GetPolicyVersion": Operation(get_version, resource, context=_build_tag_keys),
    "ListPolicyVersions": Operation(list_versions, resource, context=_build_tag_keys),
    "SetDefaultPolicyVersion": Operation(set_default, resource, changes=True, context=_build_tag_keys),
    "DeletePolicyVersion": Operation(delete_version, resource, changes=True, context=_build_tag_keys),
    "ListEntitiesForPolicy": Operation(list_entities, resource, context=_build_tag_keys),
    **operation.build_tag_operations(
        "Policy",
        lambda request: _find(request).event,
        resource,
        _build_tag_keys,
        find_mutable=lambda request: _find_local(request).event,
    ),
}


# Simulation. As in AWS, key policies and grants are not included; `sixfold iam policies explain` includes them.

SIMULATED_CALLS_MAX = 1000
"""Maximum number of actions multiplied by resources in a simulation."""


def simulate(request: OperationRequest) -> OperationResult:
    """Handles SimulatePrincipalPolicy, with results in pages."""
    operation.reject_unsupported(request, "PermissionsBoundaryPolicyInputList", "PolicyExclusionList")
    operation.reject_unsupported(request, "ResourcePolicy", "ResourceOwner", "ResourceHandlingOption", "CallerArn")
    try:
        session = build_session(
            request.directory, request.parameters["PolicySourceArn"], request.now_ms / 1000, tags={}
        )
        identity_policies, boundary, _ = authorization.collect_policies(request.directory, session)
        input_policies = [
            NamedPolicy(f"PolicyInputList.{number}", document.parse_permission_policy(text))
            for number, text in enumerate(request.get("PolicyInputList", ()), 1)
        ]
    except InvalidEntryError as error:
        raise AwsError("NoSuchEntity", "Unable to retrieve specified IAM entity.") from error
    except document.MalformedPolicyError as error:
        raise AwsError("InvalidInput", str(error)) from error
    policies = [(named_policy.label, named_policy.policy) for named_policy in (*identity_policies, *input_policies)]
    caller = authorization.Caller.without_connection(session)
    now_s = request.now_ms / 1000
    decide = functools.partial(
        authorization.simulate, caller, directory=request.directory, now_s=now_s, extra_policies=input_policies
    )
    context = authorization.build_principal_context(request.directory, caller, now_s)
    context |= {
        condition_keys.to_canonical_name(context_entry.get("ContextKeyName", "")): tuple(
            context_entry.get("ContextKeyValues", ())
        )
        for context_entry in request.get("ContextEntries", ())
    }
    calls = [
        (action, resource)
        for action in request.parameters["ActionNames"]
        for resource in request.get("ResourceArns", ["*"])
    ]
    if len(calls) > SIMULATED_CALLS_MAX:
        raise AwsError(
            "InvalidInput",
            f"The call has {len(calls)} combinations of actions and resources, expected at most {SIMULATED_CALLS_MAX}",
        )
    results = {
        f"{number:05}": _format_evaluation(
            decide(action, resource, context), policies, boundary, Request(action, resource, context)
        )
        for number, (action, resource) in enumerate(calls)
    }
    return OperationResult(operation.paginate(request, "EvaluationResults", results, lambda evaluation: evaluation))


def _format_evaluation(
    verdict: document.Verdict, policies: list[tuple[str, Policy]], boundary: NamedPolicy | None, request: Request
) -> dict[str, Any]:
    findings = explain.evaluate_statements(policies, request)
    if verdict.allowed:
        decision = "allowed"
    elif verdict.explicit:
        decision = "explicitDeny"
    else:
        decision = "implicitDeny"
    bounded: dict[str, Any] = {}
    if boundary is not None:
        limit = document.evaluate([boundary.policy], request)
        bounded = {"PermissionsBoundaryDecisionDetail": {"AllowedByPermissionsBoundary": limit.allowed}}
    effect = "Deny" if decision == "explicitDeny" else "Allow"
    matched = [finding for finding in findings if finding.applies and finding.effect == effect]
    return {
        "EvalActionName": request.action,
        "EvalResourceName": request.resource,
        "EvalDecision": decision,
        "MatchedStatements": [
            {"SourcePolicyId": finding.source, "SourcePolicyType": "IAM Policy"} for finding in matched
        ],
        "MissingContextValues": explain.find_missing_keys(policies, request),
        **bounded,
    }


def _resolve_simulated_entity(request: OperationRequest) -> str:
    """Returns the ARN of the user or role that is simulated, with its real path instead of the one in the request."""
    source_arn = str(request.parameters["PolicySourceArn"])
    try:
        return authorization.format_principal_arn(
            build_session(request.directory, source_arn, request.now_ms / 1000, tags={})
        )
    except InvalidEntryError:
        return source_arn


def _build_simulated_tag_keys(request: OperationRequest) -> dict[str, tuple[str, ...]]:
    try:
        session = build_session(request.directory, request.parameters["PolicySourceArn"], 0, tags={})
    except InvalidEntryError:
        return {}
    entity = authorization.find_entity(request.directory, session)
    return {} if entity is None else condition_keys.from_identity_tags(entity.event.tags)


SIMULATION_OPERATIONS = {
    "SimulatePrincipalPolicy": Operation(simulate, _resolve_simulated_entity, context=_build_simulated_tag_keys)
}
