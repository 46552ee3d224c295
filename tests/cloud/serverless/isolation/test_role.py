"""Who may give a version a role, and what its processes can do with it."""

from __future__ import annotations

from typing import Any

import pytest
from tests.cloud.iam import principals
from tests.cloud.iam.principals import call
from tests.cloud.kms.local_system import System, document
from tests.cloud.serverless.isolation.launches import ID, NAME, TRUST, create_role, create_version, start_probe
from tests.support.waiting import eventually

from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Call
from sixfold.network.credentials import Principal
from sixfold_functions.iam import client as iam
from sixfold_functions.iam import credential_files, policy_check
from sixfold_functions.serverless.isolation import role, variables

IDENTIFY = "import boto3; result = boto3.client('sts').get_caller_identity()['Arn']"
ENCRYPT_FIELD = """
    import pathlib
    from sixfold.bus import open_bus
    from sixfold.process import Process
    from sixfold_functions.kms import field_encryption
    bus = await open_bus().__aenter__()
    keys = field_encryption.open_keys(Process(name="probe", data_dir=pathlib.Path("/tmp"), registry=None, bus=bus))
    result = len((await keys.get_encryption_key("alias/payments", {}, 1))[0])
"""


async def call_as_role(system: System, **configuration: Any) -> iam.ApiCall:
    session = await role.assume_role(system.process, await create_version(system.process, **configuration))
    request = Call(
        "id", "lambda", "CreateFunction", {}, Principal(session.kind, session.role, session), "", "", "", False
    )
    return iam.ApiCall(system.process, request, iam.CallRecorder(system.process, "/tests"))


@pytest.mark.slow
async def test_a_role_needs_pass_role_and_must_trust_the_service_for_this_application(system: System) -> None:
    to_lambda = {
        "StringEquals": {"iam:PassedToService": "lambda.amazonaws.com"},
        "Null": {"iam:ResourceTag/kept": "true"},
    }
    passing = {"Effect": "Allow", "Action": "iam:PassRole", "Resource": f"{principals.ACCOUNT}:role/app-*"}
    request = await call_as_role(system, **await create_role(system, passing | {"Condition": to_lambda}, name="ci"))
    for_shop = {"ArnLike": {"aws:SourceArn": f"arn:aws:lambda:eu-north-1:000000000000:function:{NAME}"}}
    trusted = {"Effect": "Allow", "Principal": {"Service": role.SERVICE}, "Action": "sts:AssumeRole"}
    arn = await principals.create_role(system, "app-shop", document(trusted | {"Condition": for_shop}))
    await principals.create_role(system, "app-people", principals.trust(f"{principals.ACCOUNT}:root"))
    await principals.create_role(system, "admin", TRUST)
    await principals.create_role(system, "app-kept", TRUST, Tags=[{"Key": "kept", "Value": "yes"}])

    assert (await role.resolve_role(request, "app-shop", NAME)).arn == arn
    assert await role.resolve_role(request, arn, NAME) == await role.resolve_role(request, "app-shop", NAME)
    for name, application, code in (
        ("admin", NAME, "AccessDeniedException"),
        ("app-kept", NAME, "AccessDeniedException"),
        (f"{principals.ACCOUNT}:role/app-x/admin", NAME, "InvalidParameterValueException"),
        ("app-shop", "another", "InvalidParameterValueException"),
        ("app-people", NAME, "InvalidParameterValueException"),
        ("app-missing", NAME, "InvalidParameterValueException"),
    ):
        with pytest.raises(AwsError) as caught:
            await role.resolve_role(request, name, application)
        assert caught.value.code == code, name


@pytest.mark.slow
async def test_a_version_has_the_renewed_credentials_of_its_role(
    system: System, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(credential_files, "CHECK_S", 0.05)
    await system.create_key()
    configuration = await create_role(system, {"Effect": "Allow", "Action": "kms:GenerateDataKey", "Resource": "*"})
    basic = "arn:aws:iam::aws:policy/service-role/AWSLambdaBasicExecutionRole"
    await call((await principals.operator(system)).attach_role_policy, RoleName="worker", PolicyArn=basic)
    async with start_probe(system.process, await create_version(system.process, **configuration)) as probe:
        assert await probe.run(ENCRYPT_FIELD) == 32
        assert await probe.run(IDENTIFY) == f"arn:aws:sts::000000000000:assumed-role/worker/{NAME}"
        assert "AccessDenied" in await probe.run("boto3.client('kms').list_keys()")

        read_expiry = "from sixfold_functions.iam import client; result = client.read_credentials().expires_at_s"
        first_expiry_s = await probe.run(read_expiry)
        system.clock.ahead_s += 1801

        async def is_renewed() -> bool:
            return bool(await probe.run(read_expiry) >= first_expiry_s + 1800)

        await eventually(is_renewed, "the credentials are renewed")


@pytest.mark.slow
async def test_the_role_goes_only_to_the_gateway_and_own_keys_go_to_aws(system: System) -> None:
    await system.create_key()
    configuration = await create_role(system, {"Effect": "Allow", "Action": "kms:GenerateDataKey", "Resource": "*"})
    async with start_probe(system.process, await create_version(system.process, **configuration)) as probe:
        endpoints = f"import boto3; result = [boto3.client(name).meta.endpoint_url for name in {policy_check.SERVICES}]"
        assert set(await probe.run(endpoints)) == {system.url}
        for request in (
            "client('dynamodb').list_tables()",
            "client('s3').list_objects_v2(Bucket='orders')",
            "client('sqs').list_queues()",
        ):
            assert "set-aws-access-key-id-to-call-aws" in await probe.run(f"boto3.{request}")
        other = "boto3.Session(profile_name='aws', aws_access_key_id='a', aws_secret_access_key='b').client('kms')"
        assert await probe.run(f"result = {other}.meta.endpoint_url") == "https://kms.local.amazonaws.com"

    keys = {"AWS_ACCESS_KEY_ID": "AKIAOWN", "AWS_SECRET_ACCESS_KEY": "own", "AWS_DEFAULT_REGION": "eu-north-1"}
    encrypted = await variables.encrypt_variables(system.process, ID, keys, application=NAME)
    version = await create_version(system.process, **configuration, encrypted_variables=encrypted)
    async with start_probe(system.process, version) as probe:
        assert await probe.run("import boto3; result = boto3.Session().get_credentials().access_key") == "AKIAOWN"
        for name in ("dynamodb", "kms"):
            endpoint = await probe.run(f"result = boto3.client('{name}').meta.endpoint_url")
            assert endpoint == f"https://{name}.eu-north-1.amazonaws.com"
        identify = IDENTIFY.replace("boto3.", "boto3.Session(profile_name='sixfold').")
        assert await probe.run(identify) == f"arn:aws:sts::000000000000:assumed-role/worker/{NAME}"
        assert await probe.run(ENCRYPT_FIELD) == 32


@pytest.mark.slow
async def test_without_a_role_a_version_has_no_credentials(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "AKIAOFTHEOPERATOR")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "of the operator")
    async with start_probe(system.process, await create_version(system.process)) as probe:
        assert (await probe.run(IDENTIFY)).startswith("NoCredentialsError")
        assert "release the function with a role" in await probe.run(ENCRYPT_FIELD)


@pytest.mark.slow
async def test_a_changed_or_replaced_role_gives_no_credentials(system: System) -> None:
    version = await create_version(system.process, **await create_role(system))
    operator = await principals.operator(system)
    people = principals.trust(f"{principals.ACCOUNT}:root")
    await call(operator.update_assume_role_policy, RoleName="worker", PolicyDocument=people)
    with pytest.raises(role.RoleError, match=r"no longer trusts lambda\.amazonaws\.com"):
        await role.issue_credentials(system.process, version)
    await call(operator.delete_role, RoleName="worker")
    with pytest.raises(role.RoleError, match="was deleted; release"):
        await role.issue_credentials(system.process, version)
    await create_role(system)
    assert "the role of that name is a new one" in await role.find_problem(system.process, version)


def test_the_check_of_policies_knows_lambda() -> None:
    for action in ("lambda:CreateFunction", "lambda:InvokeFunction"):
        assert policy_check.find_action_problem(action) is None
    assert policy_check.find_resource_problem(role.format_function_arn(NAME)) is None
