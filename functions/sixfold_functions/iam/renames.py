"""Keeps policies effective when a name changes or becomes free.

Policies refer to resources by name. Two rules keep that safe:

- A rename is rejected if it would end a Deny.
- Before a pipeline gives up its name, the roles that trust this name are bound to the pipeline's id.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from sixfold.gateway.aws.errors import AwsError
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events import Event
from sixfold_events.types.kms import KeyChanged
from sixfold_events.unique_ids import PipelineId
from sixfold_functions.iam import admin, authorization
from sixfold_functions.iam.directory import ACCOUNT, Directory, Role, User, create_change_lock, publish_changes
from sixfold_functions.iam.tokens import sessions
from sixfold_functions.shared.policy import condition_keys, denies, document, trust_policy
from sixfold_functions.shared.policy.conditions import Context

_VARIABLE_HINT = ". If the Deny has a variable such as ${aws:username}, add a copy with the old value in its place"


class Rename(NamedTuple):
    """What a rename changes for policies."""

    arns: Mapping[str, str]
    """The new ARN by the old one, for the resource and for all others whose ARNs contain its name."""
    user: User | None = None
    """If a user is renamed: the user after the rename."""
    kms_keys: Sequence[KeyChanged] = ()
    """If a user is renamed: the result of `read_kms_keys`."""


class _KmsKeys:
    """The KMS keys that have their own policy, by record key."""

    def __init__(self) -> None:
        self.keys: dict[str, KeyChanged] = {}

    def apply(self, event: Event) -> None:
        if not isinstance(event, KeyChanged):
            return
        if event.policy and event.state != "Deleted":
            self.keys[event.entry] = event
        else:
            self.delete(event.entry)

    def delete(self, entry: str) -> None:
        self.keys.pop(entry, None)


async def read_kms_keys(process: Process) -> list[KeyChanged]:
    """Returns the KMS keys of all regions that have their own policy; none in a system without KMS. Raises BusError."""
    topic = KeyChanged.__event__.topic
    if topic not in await process.require_bus().topics([topic]):
        return []
    process.registry.add(KeyChanged)  # KMS may run in another process only
    view = await process.view(topic, _KmsKeys)
    return list(view.keys.values())


class _Holder(NamedTuple):
    """Policies that are evaluated together, and the condition keys that describe their caller."""

    label: str
    statements: list[document.Statement]
    context: Context
    renamed_keys: Context
    """The keys of `context` that the rename changes, with their new values."""


def check_rename(
    directory: Directory, session: sessions.Session, rename: Rename, code: str = "AccessDeniedException"
) -> None:
    """Raises AwsError with `code` if a Deny applies before the rename, and no equal one applies after it.

    The policies of all users, groups and roles count, because a denied user could ask someone else to rename. So do
    the statements of key policies that apply to a renamed user.
    """
    for holder in _iter_holders(directory, session, rename):
        for old_arn, new_arn in rename.arns.items():
            if denies.is_ended(holder.statements, old_arn, new_arn, holder.context, holder.renamed_keys):
                owner = holder.label if session.kind == sessions.ROOT else "a user, group, role or key"
                has_variables = bool(holder.renamed_keys) and any(line.variables for line in holder.statements)
                raise AwsError(
                    code,
                    f"The rename would end a Deny in a policy of {owner}: it applies to {old_arn}, but not to "
                    f"{new_arn}. Add the new name to that Deny, and try again{_VARIABLE_HINT if has_variables else ''}",
                )


def _iter_holders(directory: Directory, session: sessions.Session, rename: Rename) -> Iterator[_Holder]:
    old_keys: Context = {}
    new_keys: Context = {}
    user_before: User | None = None
    for user in directory.users.values():
        is_renamed = rename.user is not None and rename.user.unique_id == user.unique_id
        if rename.user is not None and is_renamed:
            old_keys = _describe(user)
            new_keys = _describe(rename.user)
            user_before = user
            for key in rename.kms_keys:
                statements = _select_statements(document.parse_key_policy(key.policy), key.principal_ids, user)
                yield _Holder(f"key {key.key_id}", statements, old_keys, new_keys)
        statements = _list_statements(directory, user)
        yield _Holder(f"user {user.name}", statements, _describe(user), new_keys if is_renamed else {})
    for old_arn, new_arn in rename.arns.items():
        if ":codepipeline:" in old_arn:
            old_keys = {"aws:SourceArn": (old_arn,)}
            new_keys = {"aws:SourceArn": (new_arn,)}
    for role in directory.roles.values():
        yield _Holder(f"role {role.name}", _list_statements(directory, role), _describe(role), {})
        if rename.user is not None and user_before is not None:
            trust = _select_statements(role.trust, role.event.trusted_ids, user_before)
            yield _Holder(f"role {role.name}", trust, old_keys, new_keys)
        elif new_keys:
            yield _Holder(f"role {role.name}", list(role.trust), old_keys, new_keys)
    if session.policies or session.policy_arns:
        session_policies = authorization.collect_policies(directory, session).session_policies
        statements = [statement for named_policy in session_policies for statement in named_policy.policy]
        yield _Holder("the caller's session", statements, {}, {})


def _list_statements(directory: Directory, entity: Role | User) -> list[document.Statement]:
    """Returns the statements that apply to a user or role, with those of its groups and its boundary."""
    groups = directory.get_groups(entity.name) if isinstance(entity, User) else []
    owners = [entity, *groups]
    arns = [entity.event.boundary, *(arn for owner in owners for arn in owner.event.attached)]
    managed = [managed.policy for arn in arns if arn and (managed := directory.find_managed_policy(arn))]
    inline = [named_policy.policy for owner in owners for named_policy in owner.inline]
    return [statement for policy in (*inline, *managed) for statement in policy]


def _select_statements(
    statements: document.Policy, principal_ids: Mapping[str, str], user: User
) -> list[document.Statement]:
    """Returns the statements of a key policy or trust policy whose `Principal` includes `user`, without that element."""
    arns = document.select_caller_arns([user.arn], user.unique_id, principal_ids)
    principals = {document.Principal("AWS", arn) for arn in ("*", f"arn:aws:iam::{ACCOUNT}:root", *arns)}
    return [statement._replace(principals=()) for statement in statements if principals & set(statement.principals)]


def _describe(entity: Role | User) -> Context:
    """Returns the condition keys that are the same in all calls of a user or role."""
    context = {f"{condition_keys.TAG}{name}": (value,) for name, value in entity.event.tags.items()}
    context["aws:PrincipalArn"] = (entity.arn,)
    if isinstance(entity, User):
        context |= {"aws:username": (entity.name,), "aws:userid": (entity.unique_id,)}
    return context


async def bind_pipeline_name(process: Process, name: str, pipeline_id: PipelineId, *, overwrite: bool = False) -> None:
    """Binds the roles that trust the pipeline `name` to `pipeline_id`. Call it before the name becomes free.

    A role that is already bound to an earlier owner of the name changes only with `overwrite`. Raises BusError.
    """
    publisher = Publisher(process.require_bus(), source="/identity/iam", clock=process.clock)
    async with create_change_lock(process).hold(process.clock):
        directory = await admin.load_directory(process)
        changes = []
        for role in directory.roles.values():
            bound_ids = role.event.pipeline_ids
            if name in trust_policy.list_pipeline_names(role.trust) and (overwrite or name not in bound_ids):
                changes.append(replace(role.event, pipeline_ids={**bound_ids, name: pipeline_id}))
        await publish_changes(process, publisher, changes, dict(directory.versions))


def list_trusted_names(role: Role, pipeline_id: PipelineId, current_name: str) -> list[str]:
    """Returns the names by which a role's trust policy can refer to the pipeline of a repository."""
    owners = {current_name: pipeline_id, **role.event.pipeline_ids}
    return [name for name, owner in owners.items() if owner == pipeline_id]
