"""The encrypted environment variables of a version."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from pathlib import Path

import msgspec
import pytest
from tests.cloud.iam import principals
from tests.cloud.iam.principals import call
from tests.cloud.kms.local_system import System
from tests.cloud.serverless.isolation.launches import ID, NAME, create_role, create_version, start_probe
from tests.support import projects

from sixfold.machine import platform
from sixfold_functions.iam import client as iam
from sixfold_functions.serverless.host import checks
from sixfold_functions.serverless.isolation import role
from sixfold_functions.serverless.isolation.launches import VariablesError
from sixfold_functions.serverless.isolation.variables import (
    SERVICE_KEY,
    check_variables,
    decrypt_variables,
    encrypt_variables,
    find_key_problems,
)
from sixfold_functions.serverless.model import Configuration
from sixfold_functions.shared.root_key import unseal_secrets
from sixfold_functions.shared.root_key.vault import open_vault

SECRET = "correct-horse-battery"
VARIABLES = {"BANK": SECRET, "TEXT": 'it\'s "é"\n$HOME', "LD_LIBRARY_PATH": "/opt/own"}


async def get_code(operation: Awaitable[object]) -> str:
    with pytest.raises(VariablesError) as caught:
        await operation
    return caught.value.code


async def create_caller(system: System, name: str, *actions: str) -> iam.Caller:
    configuration = await create_role(system, {"Effect": "Allow", "Action": actions, "Resource": "*"}, name=name)
    session = await role.assume_role(system.process, await create_version(system.process, **configuration))
    return iam.Caller.without_connection(session)


def read_files(directory: Path) -> bytes:
    return b"".join(path.read_bytes() for path in directory.rglob("*") if path.is_file() and not path.is_symlink())


async def test_only_the_processes_of_the_version_get_its_variables(system: System) -> None:
    first_uses = (encrypt_variables(system.process, ID, VARIABLES, application=NAME) for _ in range(2))
    encrypted, _ = await asyncio.gather(*first_uses)
    version = await create_version(system.process, encrypted_variables=encrypted)
    async with start_probe(system.process, version) as probe:
        assert VARIABLES.items() <= (await probe.run("import os; result = dict(os.environ)")).items()
        assert not VARIABLES.keys() & probe.launch.environment.keys(), "they must not influence bubblewrap"
        command_lines = b"".join(platform.read_process_file(pid, "cmdline") for pid in platform.process_ids())
        await system.wait_for_audit_record("Decrypt")
        records = [record.value or b"" for topic in await system.bus.topics() for record in await system.records(topic)]
        assert SECRET.encode() not in b"".join((command_lines, read_files(system.data_dir), *records))
    kms = principals.client(system, "kms", await system.operator(), "local")
    assert len((await call(kms.list_keys))["Keys"]) == 1

    of_another = await create_version(system.process, "another", encrypted_variables=encrypted)
    assert await get_code(decrypt_variables(system.process, of_another)) == "InvalidParameterValueException"
    unseal_secrets.get_marker_path(system.data_dir).touch()
    (await system.process.resources.get(open_vault)).invalidate()
    with pytest.raises(VariablesError, match="sixfold kms unseal"):
        await decrypt_variables(system.process, version)


async def test_an_error_of_the_code_shows_no_variable(system: System) -> None:
    version = await projects.store_version(system.process, {"app.py": "import os; int(os.environ['BANK'])"})
    encrypted = await encrypt_variables(system.process, ID, VARIABLES, application=NAME)
    version = msgspec.structs.replace(version, configuration=Configuration(encrypted_variables=encrypted))
    (problem,) = (await checks.check(system.process, version, None)).results[-1].problems
    assert "invalid literal for int() with base 10: '$BANK'" in problem


async def test_no_policy_lets_a_user_use_or_choose_the_services_key(system: System) -> None:
    kms = principals.client(system, "kms", await principals.create_user(system, "eve", principals.ALLOW_ALL), "local")
    own_key = (await call(kms.create_key))["KeyMetadata"]["KeyId"]
    alias = {"AliasName": SERVICE_KEY, "TargetKeyId": own_key}
    assert (await principals.rejected(kms.create_alias, **alias))[0] == "NotAuthorizedException"

    blob, _, _ = msgspec.msgpack.decode(await encrypt_variables(system.process, ID, VARIABLES, application=NAME))
    context = {"aws:lambda:FunctionArn": role.format_function_arn(NAME), "sixfold:application-id": ID}
    operator = principals.client(system, "kms", await system.operator(), "local")
    await call(operator.decrypt, CiphertextBlob=blob, EncryptionContext=context)
    rejection = await principals.rejected(kms.decrypt, CiphertextBlob=blob, EncryptionContext=context)
    assert rejection[0] == "AccessDeniedException"
    assert (await principals.rejected(kms.update_alias, **alias))[0] == "AccessDeniedException"


async def test_a_users_key_needs_the_callers_permissions_and_a_grant_for_the_role(system: System) -> None:
    kms = await principals.operator(system, "kms")
    process = system.process
    key = (await call(kms.create_key))["KeyMetadata"]["Arn"]
    configuration = await create_role(system)

    def encrypt(caller: iam.Caller) -> Awaitable[bytes]:
        arn = configuration["role_arn"]
        return encrypt_variables(process, ID, VARIABLES, key, application=NAME, role_arn=arn, caller=caller)

    reader = await create_caller(system, "reader", "kms:Decrypt", "kms:GenerateDataKey")
    writer = await create_caller(system, "writer", "kms:CreateGrant", "kms:GenerateDataKey")
    assert await get_code(encrypt(reader)) == "KMSAccessDeniedException"
    await encrypt(writer)
    version = await create_version(process, encrypted_variables=await encrypt(writer), kms_key_arn=key, **configuration)
    assert await decrypt_variables(process, version) == await decrypt_variables(process, version, reader) == VARIABLES
    assert await get_code(decrypt_variables(process, version, writer)) == "KMSAccessDeniedException"

    assert await find_key_problems(process, [version]) == []
    await call(kms.disable_key, KeyId=key)
    [problem] = await find_key_problems(process, [version])
    assert f"{key} of the variables of {NAME} is disabled" in problem.description
    with pytest.raises(VariablesError, match="enable the key"):
        await decrypt_variables(process, version)
    await call(kms.enable_key, KeyId=key)
    (grant,) = (await call(kms.list_grants, KeyId=key))["Grants"]
    await call(kms.revoke_grant, KeyId=key, GrantId=grant["GrantId"])
    assert await get_code(decrypt_variables(process, version)) == "KMSAccessDeniedException"


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"AWS_REGION": SECRET}, "AWS_REGION is reserved"),
        ({"AWS_LAMBDA_EXEC_WRAPPER": SECRET}, "WRAPPER is not supported"),
        ({"AWS_LAMBDA_LOG_FORMAT": "json"}, "JSON is not supported"),
        ({"SIXFOLD_BUS": SECRET}, "SIXFOLD_BUS is reserved"),
        ({f"A={SECRET}": ""}, "expected names"),
        ({"A": f"{SECRET}\0"}, "without NUL"),
        ({"A": f"{SECRET}\udc80"}, "not UTF-8"),
        ({"A": SECRET.ljust(4089)}, "found 4097"),
    ],
)
def test_invalid_variables_are_rejected_without_their_values(variables: dict[str, str], message: str) -> None:
    check_variables({"A": "x" * 4088})
    with pytest.raises(VariablesError, match=message) as caught:
        check_variables(variables)
    assert SECRET not in str(caught.value)
