"""Applies the settings of a request to those of the live version, and names what changes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from sixfold.errors import UsageError
from sixfold.process import Process
from sixfold_functions.iam import client as iam
from sixfold_functions.serverless.isolation.role import resolve_role
from sixfold_functions.serverless.isolation.variables import decrypt_secrets, decrypt_variables, encrypt_variables
from sixfold_functions.serverless.model import Secrets, Version
from sixfold_functions.serverless.requests.plan import Options


async def apply(
    call: iam.ApiCall, version: Version, options: Options, pipeline_settings: tuple[str, ...] | None
) -> Version:
    """Returns `version` with the settings and secrets in `options`. Raises AwsError or UsageError.

    `pipeline_settings` is None for a change by hand. What that sets is no longer the pipeline's.
    """
    process = call.process
    if pipeline_settings is None:
        pipeline_settings = tuple(sorted(set(version.configuration.pipeline_settings) - options.setting_names))
    configuration = replace(version.configuration, pipeline_settings=pipeline_settings)
    secrets = version.secrets
    if hidden := sorted(options.variables.keys() & secrets.names):
        raise UsageError(f"{hidden[0]} is a secret of {version.application}; set it with --secret, or unset it first")
    if options.memory_mb is not None:
        configuration = replace(configuration, memory_mb=options.memory_mb)
    if options.role is not None:
        role_arn, role_id = await resolve_role(call, options.role, version.application) if options.role else ("", "")
        configuration = replace(configuration, role_arn=role_arn, role_id=role_id)
    if not (options.variables or options.secrets or options.unset_variables):
        return replace(version, configuration=configuration)

    async def encrypt(values: Mapping[str, str]) -> bytes:
        return await encrypt_variables(process, version.application_id, values, application=version.application)

    # Each encryption gives other bytes, which would count as a change.
    current = await decrypt_variables(process, version)
    variables = _update(current, options.variables, (*options.unset_variables, *options.secrets))
    if variables != current:
        names = tuple(sorted(variables))
        configuration = replace(configuration, variable_names=names, encrypted_variables=await encrypt(variables))
    current = await decrypt_secrets(process, version)
    if (values := _update(current, options.secrets, options.unset_variables)) != current:
        secrets = Secrets(tuple(sorted(values)), await encrypt(values))
    return replace(version, configuration=configuration, secrets=secrets)


def _update(values: Mapping[str, str], added: Mapping[str, str], removed: tuple[str, ...]) -> dict[str, str]:
    return {name: value for name, value in values.items() if name not in removed} | dict(added)


async def list_changes(process: Process, before: Version, after: Version) -> tuple[str, ...]:
    """Describes how the settings of `after` differ, without the values of variables. Raises VariablesError."""
    old = before.configuration
    new = after.configuration
    changes = []
    if old.memory_mb != new.memory_mb:
        changes.append(f"the memory from {old.memory_mb} to {new.memory_mb} MB")
    if old.pod_template != new.pod_template:
        changes.append("the pod template")
    if old.role_id != new.role_id:
        old_role, new_role = (arn.rpartition("/")[2] or "none" for arn in (old.role_arn, new.role_arn))
        changes.append(f"the role from {old_role} to {new_role}")
    if old.encrypted_variables != new.encrypted_variables:
        names = _list_changed_names(await decrypt_variables(process, before), await decrypt_variables(process, after))
        changes += _describe_names("variable", [name for name in names if name not in after.secrets.names])
    if before.secrets != after.secrets:
        names = _list_changed_names(await decrypt_secrets(process, before), await decrypt_secrets(process, after))
        changes += _describe_names("secret", list(names))
    return tuple(changes)


def _describe_names(kind: str, names: Sequence[str]) -> list[str]:
    if len(names) > 1:
        return [f"{len(names)} {kind}s ({', '.join(names)})"]
    return [f"the {kind} {name}" for name in names]


def _list_changed_names(old: Mapping[str, str], new: Mapping[str, str]) -> Iterator[str]:
    return (name for name in sorted({*old, *new}) if old.get(name) != new.get(name))
