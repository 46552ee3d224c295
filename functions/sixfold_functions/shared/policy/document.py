"""Parses and evaluates policy documents. An explicit deny takes precedence over every allow.

A document is validated when it is stored. Unknown elements, unknown operators and duplicate JSON keys are rejected, and
so are malformed actions and resources, and unknown condition keys (`condition_keys.py`). As at AWS, a well-formed
action or resource is accepted even if no request has it; `iam/policy_check.py` finds those.

There are three kinds of documents:

- permission policies of users and roles, with Action and Resource
- trust policies of roles, with Principal and Action (`trust_policy.py`)
- key policies, with Principal, Action and Resource; they grant access to the key by themselves

Source: AWS IAM User Guide, "Policy evaluation logic" and "IAM JSON policy reference".
"""

from __future__ import annotations

import enum
import functools
import json
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from sixfold_functions.shared.policy import arns, condition_keys, conditions, wildcards
from sixfold_functions.shared.policy.conditions import Condition, Context, split
from sixfold_functions.shared.policy.wildcards import matches

DOCUMENT_CHARS_MAX = 10_240
"""The same limit as AWS's for the inline policies of a role."""
KEY_DOCUMENT_BYTES_MAX = 32_768
"""The same limit as AWS's for a key policy."""
PARSED_MAX = 256
"""Number of parsed documents in the cache. Each request needs those of its caller and its key."""
ACCOUNT_DIGITS = 12
VERSION = "2012-10-17"
VERSIONS = (VERSION, "2008-10-17")
"""The older version, which is the default, does not support policy variables."""

_ELEMENTS = {"Sid", "Effect", "Principal", "Action", "NotAction", "Resource", "NotResource", "Condition"}


class MalformedPolicyError(ValueError):
    """A policy document is invalid. The message says what was expected and what was found."""


class Effect(enum.Enum):
    ALLOW = "Allow"
    DENY = "Deny"


class Principal(NamedTuple):
    """An identity, such as a user, a role or a service. It identifies a caller, or is named in a policy statement."""

    kind: str
    """`Federated` (name is an issuer), `AWS` (an ARN; for an account, that of its root) or `Service`."""
    name: str


EVERYONE = Principal("AWS", "*")


class Statement(NamedTuple):
    """A parsed statement of an AWS policy: it allows or denies actions on resources, under conditions."""

    sid: str
    effect: Effect
    actions: tuple[str, ...]
    negated_actions: bool
    resources: tuple[str, ...]
    negated_resources: bool
    principals: tuple[Principal, ...]
    """Principals to which the statement applies; empty in a permission policy."""
    conditions: tuple[Condition, ...]
    variables: tuple[str, ...] | None = None
    """Condition keys that its policy variables use; None if it has no `${…}`."""


Policy = tuple[Statement, ...]


class Request(NamedTuple):
    """What policies decide about: an action on a resource, with the values of the condition keys."""

    action: str
    resource: str
    context: Context
    principals: Collection[Principal] = ()
    """All names of the caller, for policies with principals."""


class Verdict(NamedTuple):
    """Whether policies allow a request, and the name of the statement that decided (`implicit` if none matched)."""

    allowed: bool
    statement: str
    denied: bool = False
    """Whether the request is denied even if another policy or a grant allows it."""
    conditional: bool = False
    """Whether conditions were evaluated. If so, the result may differ for another context."""
    source: str = "identity-based policy"
    """Kind of the policies that decided, for error messages."""
    explicit: bool = False
    """Whether a Deny statement matched. Without one, a request is denied because no statement allows it."""

    def format_rejection(self, action: str) -> str:
        """Returns why the request is denied, worded like AWS's error messages."""
        if self.explicit:
            return f"with an explicit deny in {'an' if self.source[0] in 'aeiou' else 'a'} {self.source}"
        return f"because no {self.source} allows the {action} action"


def evaluate(policies: Iterable[Policy], request: Request) -> Verdict:
    """Evaluates policies. Any matching deny wins, then any matching allow. The default is to deny."""
    allowed: str | None = None
    context: Context | None = None
    for number, statement in enumerate(policy_statement for policy in policies for policy_statement in policy):
        if statement.variables is not None:
            context = condition_keys.fold_keys(request.context) if context is None else context
            statement = resolve_statement(statement, context)
        if not _applies_to(statement, request):
            continue
        if statement.conditions:
            context = condition_keys.fold_keys(request.context) if context is None else context
            if not all(conditions.evaluate(condition, context) for condition in statement.conditions):
                continue
        name = statement.sid or f"statement {number}"
        if statement.effect is Effect.DENY:
            return Verdict(False, name, denied=True, conditional=context is not None, explicit=True)
        allowed = allowed or name
    return Verdict(allowed is not None, allowed or "implicit", conditional=context is not None)


def resolve_statement(statement: Statement, context: Context) -> Statement:
    """Returns the statement with its policy variables, such as `${aws:username}`, replaced by values.

    `context` has the request's condition keys, in lower case, with their values.
    """
    return statement._replace(
        resources=resolve_resources(statement.resources, context),
        conditions=tuple([resolve_condition(condition, context) for condition in statement.conditions]),
    )


def _applies_to(statement: Statement, request: Request) -> bool:
    """Returns whether a statement's action, resource and principal match. Its conditions are not checked."""
    action = any(matches(request.action, pattern, ignore_case=True) for pattern in statement.actions)
    return (
        action is not statement.negated_actions
        and (not statement.resources or names_resource(statement, request.resource) is not statement.negated_resources)
        and (not statement.principals or _matches_principal(statement.principals, request.principals))
    )


def names_resource(statement: Statement, resource: str) -> bool:
    """Returns whether the statement's Resource or NotResource has a pattern for `resource`, in any form of its ARN."""
    return any(arns.matches_any_form(resource, pattern, matches) for pattern in statement.resources)


def _matches_principal(principals: Sequence[Principal], caller: Collection[Principal]) -> bool:
    return EVERYONE in principals or any(principal in caller for principal in principals)


@functools.lru_cache(maxsize=PARSED_MAX)
def parse_permission_policy(text: str) -> Policy:
    """Parses the permission policy of a user or role. Raises MalformedPolicyError."""
    policy = parse_iam_policy(text)
    for number, statement in enumerate(policy):
        if statement.principals:
            raise malformed_error(number, "Principal is only allowed in a trust policy or a key policy; remove it")
        if not statement.resources:
            raise malformed_error(number, 'Resource is missing; expected ARNs or "*"')
        _check_can_apply(number, statement)
    return policy


@functools.lru_cache(maxsize=PARSED_MAX)
def parse_key_policy(text: str) -> Policy:
    """Parses a key policy. Raises MalformedPolicyError."""
    size = len(text.encode("utf-8", "surrogatepass"))
    if size > KEY_DOCUMENT_BYTES_MAX:
        raise MalformedPolicyError(f"the policy has {size} bytes, expected at most {KEY_DOCUMENT_BYTES_MAX}")
    policy = parse(text)
    for number, statement in enumerate(policy):
        if not statement.principals:
            raise malformed_error(number, 'Principal is missing; expected {"AWS": "arn:aws:iam::…:role/NAME"}')
        if any(principal.kind == "Federated" for principal in statement.principals):
            raise malformed_error(
                number,
                "web identities cannot use keys directly; set Principal.AWS to the ARN of the role that they assume",
            )
        if not statement.resources and statement.effect is Effect.DENY:
            raise malformed_error(number, 'Resource is missing; expected "*", which means this key')
        _check_can_apply(number, statement)
    # As at AWS, an Allow without a resource is valid and allows nothing.
    return tuple(statement._replace(resources=statement.resources or (wildcards.NOTHING,)) for statement in policy)


def malformed_error(number: int, message: str) -> MalformedPolicyError:
    """Creates the error for an invalid statement. `number` is its index."""
    return MalformedPolicyError(f"policy statement {number}: {message}")


def parse_iam_policy(text: str) -> Policy:
    """Parses an IAM permission policy or trust policy. Raises MalformedPolicyError.

    Unlike for a KMS key policy, the length is limited, and each Sid must be unique and alphanumeric.
    """
    if len(text) > DOCUMENT_CHARS_MAX:
        raise MalformedPolicyError(f"the policy has {len(text)} characters, expected at most {DOCUMENT_CHARS_MAX}")
    policy = parse(text)
    first_by_sid = dict[str, int]()
    for number, sid in enumerate(statement.sid for statement in policy):
        if not _SID.fullmatch(sid):
            raise malformed_error(number, f"Sid is {sid!r}, expected letters (A-Z, a-z) and digits only")
        if sid and first_by_sid.setdefault(sid, number) != number:
            raise malformed_error(
                number, f"Sid {sid!r} is also used by statement {first_by_sid[sid]}; use a different one"
            )
    return policy


def parse(text: str) -> Policy:
    """Parses a policy document of any kind. Raises MalformedPolicyError."""
    try:
        document = json.loads(text, object_pairs_hook=reject_duplicates)
    except (ValueError, RecursionError) as error:
        raise MalformedPolicyError(f"the policy is not valid JSON: {error}") from error
    if not isinstance(document, dict) or set(document) - {"Version", "Id", "Statement"}:
        raise MalformedPolicyError("expected a JSON object with Version and Statement only")
    if document.get("Version", VERSION) not in VERSIONS:
        raise MalformedPolicyError(f"Version is {document['Version']!r}, expected {' or '.join(VERSIONS)}")
    statements = document.get("Statement")
    if isinstance(statements, dict):
        statements = [statements]
    if not isinstance(statements, list) or not statements:
        raise MalformedPolicyError("Statement is missing or empty; expected a list of statements")
    policy = tuple(_parse_statement(number, raw) for number, raw in enumerate(statements))
    for number, statement in enumerate(policy):
        if statement.variables is not None and document.get("Version") != VERSION:
            raise malformed_error(number, f"policy variables need Version {VERSION}")
    return policy


def reject_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """An `object_pairs_hook` for `json.loads`. Raises ValueError if an object has a key twice."""
    members = dict(pairs)
    if len(members) != len(pairs):
        raise ValueError("an object contains the same key twice; remove one")
    return members


def _parse_statement(number: int, raw: Any) -> Statement:
    if not isinstance(raw, dict):
        raise malformed_error(number, f"expected an object, found {type(raw).__name__}")
    unknown = sorted(set(raw) - _ELEMENTS)
    if unknown:
        raise malformed_error(number, f"unknown element {unknown[0]!r}; expected one of {', '.join(sorted(_ELEMENTS))}")
    if raw.get("Effect") not in ("Allow", "Deny"):
        raise malformed_error(number, f"Effect is {raw.get('Effect')!r}, expected Allow or Deny")
    if ("Action" in raw) == ("NotAction" in raw):
        raise malformed_error(number, "expected either Action or NotAction")
    if "Resource" in raw and "NotResource" in raw:
        raise malformed_error(number, "expected either Resource or NotResource, found both")
    sid = raw.get("Sid", "")
    if not isinstance(sid, str):
        raise malformed_error(number, "Sid: expected text")
    raw_resources = raw.get("Resource", raw.get("NotResource"))
    resources = () if raw_resources is None else _parse_texts(number, "Resource", raw_resources, variable=True)
    lines = tuple(_parse_conditions(number, raw.get("Condition", {})))
    return Statement(
        sid=sid,
        effect=Effect(raw["Effect"]),
        actions=_parse_texts(number, "Action", raw.get("Action", raw.get("NotAction"))),
        negated_actions="NotAction" in raw,
        resources=resources,
        negated_resources=raw.get("NotResource") is not None,
        principals=_parse_principals(number, raw["Principal"]) if "Principal" in raw else (),
        conditions=lines,
        variables=_parse_variables(number, (*resources, *(value for condition in lines for value in condition.values))),
    )


def _parse_variables(number: int, texts: Iterable[str]) -> tuple[str, ...] | None:
    with_variables = [text for text in texts if "${" in text]
    try:
        return (
            tuple(dict.fromkeys(name for text in with_variables for name in parse_variable_names(text)))
            if with_variables
            else None
        )
    except ValueError as error:
        raise malformed_error(number, f"policy variable: {error}") from error


def _parse_texts(
    number: int, element: str, raw: Any, *, variable: bool = False, empty: bool = False
) -> tuple[str, ...]:
    values: Sequence[Any] = raw if isinstance(raw, list) else [raw]
    if not values or not all(isinstance(value, str) and (value or empty) for value in values):
        raise malformed_error(number, f"{element}: expected a string or a list of strings, none of them empty")
    for value in values:
        if "${" in value and not variable:
            raise malformed_error(
                number,
                f"{element}: {value!r} has a policy variable; only Resource, string and ARN conditions support them",
            )
    return tuple(values)


def _parse_principals(number: int, raw: Any) -> tuple[Principal, ...]:
    if raw == "*":
        return (EVERYONE,)
    if not isinstance(raw, dict) or not raw or set(raw) - {"AWS", "Federated", "Service"}:
        raise malformed_error(number, 'Principal: expected {"Federated": "https://issuer"}, {"AWS": "ARN"} or "*"')
    return tuple(
        Principal(kind, _to_root_arn(name) if kind == "AWS" else name)
        for kind, names in raw.items()
        for name in _parse_texts(number, f"Principal.{kind}", names)
    )


def _to_root_arn(name: str) -> str:
    """Converts an account number to the ARN of the account's root; returns other names unchanged."""
    return f"arn:aws:iam::{name}:root" if len(name) == ACCOUNT_DIGITS and name.isdecimal() else name


def _parse_conditions(number: int, raw: Any) -> Iterable[Condition]:
    if not isinstance(raw, dict):
        raise malformed_error(number, "Condition: expected an object of operators")
    for operator, lines in raw.items():
        if not isinstance(lines, dict) or not lines:
            raise malformed_error(number, f"Condition.{operator}: expected an object of keys and values")
        for key, raw_values in lines.items():
            values = [
                _parse_scalar(number, operator, raw_value)
                for raw_value in (raw_values if isinstance(raw_values, list) else [raw_values])
            ]
            allows_variables = takes_variables(Condition(operator, key, ()))
            texts = _parse_texts(number, f"Condition.{operator}.{key}", values, variable=allows_variables, empty=True)
            line = Condition(operator, key, texts)
            problem = conditions.find_problem(*line)
            if problem:
                raise malformed_error(number, problem)
            yield line


def _parse_scalar(number: int, operator: str, value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str | int | float):
        return str(value)
    raise malformed_error(number, f"Condition.{operator}: expected a string, a number or a boolean, found {value!r}")


# Validation of actions and resources. A malformed one would make a Deny without effect.
# Sources: AWS IAM User Guide, "IAM JSON policy elements: Resource"; what AWS rejected, as recorded in getmoto/moto
# (tests/test_iam/test_iam_policies.py) and sustinbebustin/understudy (testdata/parity/iam/IAM-EVAL-35: IAM's types).

_SID = re.compile(r"[A-Za-z0-9]*")
_ACTION = re.compile(r"\*|(\*|[A-Za-z0-9.-]+):[A-Za-z0-9*?]+")
_ARN = re.compile(r"arn:(aws|\*):(?P<service>[a-z0-9-]+):(\*|[^:]*:(\*|[^:]*:.+))", re.DOTALL)
"""An ARN with all six parts, or with a last `*` that replaces the remaining parts."""
_IAM_TYPES = (
    "user", "federated-user", "role", "group", "instance-profile", "mfa", "server-certificate", "policy", "sms-mfa",
    "saml-provider", "oidc-provider", "report", "access-report", "role-template",
)  # fmt: skip
_IAM_ARN = re.compile(rf"arn:[^:]+:iam::[^:]*:(\*|root|({'|'.join(_IAM_TYPES)})/.*)", re.DOTALL)


def _check_can_apply(number: int, statement: Statement) -> None:
    """Raises MalformedPolicyError for a malformed action or resource, or an unknown condition key."""
    for action in statement.actions:
        if not _ACTION.fullmatch(action):
            raise malformed_error(
                number, f"Action is {action!r}, expected * or SERVICE:OPERATION, for example kms:Decrypt or kms:*"
            )
    for resource in statement.resources:
        if expected := _find_expected_resource_format(resource):
            raise malformed_error(number, f"Resource is {resource!r}, expected {expected}")
    check_condition_keys(number, statement)


def check_condition_keys(number: int, statement: Statement) -> None:
    """Raises MalformedPolicyError if a condition or a variable of a statement has an unknown key."""
    for key in (*(condition.key for condition in statement.conditions), *(statement.variables or ())):
        if problem := condition_keys.find_permission_key_problem(key):
            raise malformed_error(number, problem)


def _find_expected_resource_format(resource: str) -> str | None:
    """Validates the `Resource` of a statement. Returns None if it is valid, otherwise the expected format."""
    if resource == "*":
        return None
    arn = _ARN.fullmatch(as_wildcards(resource))
    if arn is None:
        return "* or arn:aws:SERVICE:REGION:ACCOUNT:RESOURCE, with wildcards only after SERVICE"
    if arn.group("service") == "iam" and not _IAM_ARN.fullmatch(arn.group()):
        return f"arn:aws:iam::ACCOUNT:TYPE/NAME, without a region; types are {', '.join(_IAM_TYPES)}"
    return None


# Validation of principals. One that cannot exist would make a Deny without effect.
# Source: AWS IAM User Guide, "IAM JSON policy elements: Principal".

_NAME = r"[\w+=,.@-]+"
_USERS = re.compile(
    rf"arn:aws:iam::\d{{12}}:(root|(user|role)/([!-~]+/)?{_NAME})"
    rf"|arn:aws:sts::\d{{12}}:(assumed-role/{_NAME}|federated-user)/{_NAME}",
    re.ASCII,
)
_WILD = re.compile(r"[*?]")
_SERVICE = re.compile(r"[a-z0-9.-]{1,128}")


def find_principal_problem(principal: Principal) -> str | None:
    """Validates the name of a principal in a policy. Returns an error message, or None if the name is valid."""
    if principal == EVERYONE:
        return None
    if principal.kind == "AWS" and (_WILD.search(principal.name) or not _USERS.fullmatch(principal.name)):
        return (
            f"Invalid principal in policy: {principal.name!r}; expected an account number, or the ARN of its root, of a "
            "user, of a role or of a session, without wildcards"
        )
    if principal.kind == "Service" and not _SERVICE.fullmatch(principal.name):
        return f"Invalid principal in policy: {principal.name!r}; expected a name like ec2.amazonaws.com"
    return None


# Binding of principals to unique ids, at the time when a policy is stored.
# If a role or user is deleted and created again with the same name, it is a new principal. It does not get the access
# that policies and grants gave to the old one. Source: AWS IAM User Guide, "AWS JSON policy elements: Principal".

Identify = Callable[[str], str | None]
"""Returns the unique id of the role or user with an ARN: empty for an account, None if it does not exist."""


def resolve_principal_ids(policy: Policy, identify: Identify) -> dict[str, str]:
    """Returns the unique ids of the principals in a policy, by ARN.

    Raises MalformedPolicyError if a principal does not exist.
    """
    principals = {
        principal
        for statement in policy
        for principal in statement.principals
        if principal.kind == "AWS" and principal != EVERYONE
    }
    ids = {principal.name: identify(principal.name) for principal in principals}
    if unknown := sorted(name for name, unique_id in ids.items() if unique_id is None):
        raise MalformedPolicyError(
            f"Invalid principal in policy: role or user {unknown[0]} does not exist; create it first"
        )
    return {name: unique_id for name, unique_id in ids.items() if unique_id}


def select_caller_arns(arns: Sequence[str], unique_id: str, bound: Mapping[str, str]) -> tuple[str, ...]:
    """Returns the ARNs by which a stored policy or grant refers to a caller that has `arns` and `unique_id`.

    `bound` maps ARNs to the ids that they had when the policy was stored. So the result includes the ARN that a user
    had before a rename, and omits an ARN that belonged to another user or role.
    """
    current = [arn for arn in arns if bound.get(arn, unique_id) == unique_id]
    former = [arn for arn, bound_id in bound.items() if bound_id == unique_id and _is_user(arn) and arn not in arns]
    return (*current, *former)


def _is_user(arn: str) -> bool:
    return arn.split(":", 5)[-1].startswith("user/")


def replace_deleted_principals(text: str, bound: Mapping[str, str], identify: Identify) -> str:
    """Returns the policy `text` with the ARN of each deleted user or role replaced by its unique id, as AWS does.

    `bound` maps ARNs to the ids that they had when the policy was stored. `identify` returns the current id of an ARN.
    """
    deleted = {name: unique_id for name, unique_id in bound.items() if identify(name) != unique_id}
    if not deleted:
        return text
    document: dict[str, Any] = json.loads(text)
    statements = document["Statement"]
    for statement in statements if isinstance(statements, list) else [statements]:
        principal = statement.get("Principal")
        if isinstance(principal, dict) and "AWS" in principal:
            names = principal["AWS"]
            principal["AWS"] = (
                [deleted.get(name, name) for name in names] if isinstance(names, list) else deleted.get(names, names)
            )
    return json.dumps(document, ensure_ascii=False)


# Policy variables, for example `${aws:PrincipalTag/team}`, are replaced by values of the request.
# They work in resources and in string conditions. A variable has the value of a condition key. Wildcards in the
# value have no special meaning: a claim `*` matches only an asterisk. `${key, 'default'}` sets a default; `${*}`, `${?}`
# and `${$}` are the literal characters. If the key has no value or several, the text with the variable matches nothing.
# Source: AWS IAM User Guide, "IAM policy elements: Variables and tags".

_VARIABLE = re.compile(r"\$\{([^{}]*)\}")
_VARIABLE_FORM = re.compile(r"([^\s',]+)(?:\s*,\s*'([^']*)')?")
_LITERALS = ("*", "?", "$")


def parse_variable_names(text: str) -> list[str]:
    """Returns the condition keys that the variables in `text` use. Raises ValueError for a syntax error."""
    names = []
    for variable in _VARIABLE.findall(text):
        form = _VARIABLE_FORM.fullmatch(variable)
        if variable in _LITERALS:
            continue
        if form is None:
            raise ValueError(f"expected ${{KEY}} or ${{KEY, 'default'}}, found ${{{variable}}}")
        names.append(form.group(1))
    if "${" in _VARIABLE.sub("", text):
        raise ValueError(f"{text!r} has a variable without a closing brace")
    return names


def as_wildcards(text: str) -> str:
    """Replaces each policy variable (`${…}`) in `text` by the wildcard `?`."""
    return _VARIABLE.sub("?", text)


def substitute_variables(text: str, context: Context) -> str:
    """Replaces the policy variables that have one value in `context`, whose keys are in lower case. Keeps the others."""

    def substitute(variable: re.Match[str]) -> str:
        form = _VARIABLE_FORM.fullmatch(variable[1])
        values = context.get(condition_keys.fold(form[1]), ()) if form else ()
        return values[0] if len(values) == 1 else variable[0]

    return _VARIABLE.sub(substitute, text)


def takes_variables(condition: Condition) -> bool:
    """Returns whether a condition supports variables, which is the case for string and ARN operators."""
    return split(condition.operator)[1].startswith(("String", "Arn"))


def with_variables_filled(text: str, context: Context) -> str | None:
    """Returns `text` with its policy variables replaced by values, or None if a variable has no value.

    `context` has the request's condition keys, in lower case, with their values.
    """
    if "${" not in text:
        return text
    pieces: list[tuple[str, bool]] = []
    for index, piece in enumerate(_VARIABLE.split(text)):
        if index % 2 == 0 or piece in _LITERALS:
            pieces.append((piece, index % 2 == 1))
            continue
        form = _VARIABLE_FORM.fullmatch(piece)
        assert form is not None, "validated when the policy was parsed"
        values = context.get(condition_keys.fold(form.group(1)), ())
        value = values[0] if len(values) == 1 else form.group(2)
        if value is None:
            return None
        pieces.append((value, True))
    return wildcards.resolve_pattern(pieces)


def resolve_condition(condition: Condition, context: Context) -> Condition:
    """Returns a copy of `condition` with its policy variables filled in from `context`.

    A value of the condition is removed if it uses a variable that has neither exactly one value nor a default.
    """
    if not takes_variables(condition):
        return condition
    values = (with_variables_filled(text, context) for text in condition.values)
    return condition._replace(values=tuple(text for text in values if text is not None))


def resolve_resources(resources: tuple[str, ...], context: Context) -> tuple[str, ...]:
    """Returns the resources with their variables replaced.

    A resource whose variables have no value matches nothing.
    """
    resolved = (with_variables_filled(resource, context) for resource in resources)
    return tuple(wildcards.NOTHING if resource is None else resource for resource in resolved)
