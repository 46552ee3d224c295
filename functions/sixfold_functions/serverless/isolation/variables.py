"""The environment variables of a version, encrypted with a data key of KMS.

The encryption context names the application, so the ciphertext is useless for another one. Only the system can use the
service's own key. With a key of the user, the caller creates the data key and a grant, by which the role decrypts it.

Source: AWS Lambda Developer Guide, "Working with Lambda environment variables", "Securing Lambda environment variables".
"""

from __future__ import annotations

import contextlib
import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from sixfold.aws_lambda.runtime_variables import find_unsupported
from sixfold.capability import Problem
from sixfold.files.lock import FileLock
from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold.process import Process
from sixfold_functions.iam import client as iam
from sixfold_functions.kms import client as kms
from sixfold_functions.serverless.isolation import client_settings, role
from sixfold_functions.serverless.isolation.launches import VariablesError
from sixfold_functions.serverless.model import Configuration, Version

BYTES_MAX = 4096
"""AWS's limit for all names and values, as JSON."""
SERVICE_KEY = "alias/sixfold/serverless"
RESERVED = frozenset(
    {"AWS_ACCESS_KEY", "AWS_SECRET_KEY", "AWS_REGION", "AWS_EXECUTION_ENV", "LAMBDA_TASK_ROOT", "LAMBDA_RUNTIME_DIR"}
    | {f"AWS_LAMBDA_FUNCTION_{name}" for name in ("NAME", "MEMORY_SIZE", "VERSION")}
    | {f"AWS_LAMBDA_{name}" for name in ("INITIALIZATION_TYPE", "LOG_GROUP_NAME", "LOG_STREAM_NAME", "RUNTIME_API")}
    | {"AWS_CONFIG_FILE", "PYTHONHOME", "PYTHONPATH"}
)
"""AWS's reserved names, and in the last line those by which a version finds its role and its dependencies.

Unlike on AWS, a version may set the keys and the default region with which it calls AWS."""
TUNABLE = ("SIXFOLD_STOP_TIMEOUT_S", "SIXFOLD_OPEN_TIMEOUT_S", "SIXFOLD_CACHED_RUNS")
"""The variables of Sixfold that a version may set, besides its credentials for Kafka."""
_NAME = re.compile(r"[a-zA-Z][a-zA-Z0-9_]*")
_INVALID = "InvalidParameterValueException"
_RESPONSE_TIMEOUT_S = 10.0
_NONCE_BYTES = 12
_ROOT_ARN = f"arn:aws:iam::{account.ACCOUNT}:root"
_SERVICE_KEY_POLICY = {
    "Version": "2012-10-17",
    "Statement": [
        {
            "Effect": "Allow",
            "Principal": {"AWS": _ROOT_ARN},
            "Action": "kms:*",
            "Resource": "*",
            "Condition": {"ArnEquals": {"aws:PrincipalArn": _ROOT_ARN}},
        },
        {
            "Effect": "Allow",
            "Principal": {"AWS": _ROOT_ARN},
            "Action": ["kms:Describe*", "kms:Get*", "kms:List*"],
            "Resource": "*",
        },
    ],
}
_REJECTIONS = {
    "AccessDeniedException": ("KMSAccessDeniedException", "check the key's policy and grants"),
    "DisabledException": ("KMSDisabledException", "enable the key"),
    "KMSInvalidStateException": ("KMSInvalidStateException", "cancel the key's deletion, and enable it"),
    "NotFoundException": ("KMSNotFoundException", "release a version with an existing key"),
    "InvalidKeyUsageException": (_INVALID, "use a symmetric encryption key"),
    "InvalidCiphertextException": (_INVALID, "release a version with new variables"),
}
"""Lambda's error code and the advice, by the error code of KMS."""


class _Envelope(msgspec.Struct, frozen=True, array_like=True):
    encrypted_key: bytes
    nonce: bytes
    ciphertext: bytes


def check_variables(variables: Mapping[str, str]) -> None:
    """Raises VariablesError for an invalid, reserved or unsupported name, an invalid value, or more than `BYTES_MAX`."""
    for name, value in variables.items():
        if not _NAME.fullmatch(name):
            # The name may be a misplaced secret.
            raise VariablesError(_INVALID, "expected names of variables with a letter, then letters, digits or _")
        if name in RESERVED or (
            name.startswith("SIXFOLD_") and name not in (*TUNABLE, *client_settings.KAFKA_CREDENTIALS)
        ):
            raise VariablesError(_INVALID, f"the variable {name[:100]} is reserved; use another name")
        if re.search("[\0\ud800-\udfff]", value):
            raise VariablesError(_INVALID, f"the variable {name[:100]} is not UTF-8 text without NUL; use Base64")
    if message := find_unsupported(variables):
        raise VariablesError(_INVALID, message)
    size_bytes = len(msgspec.json.encode(variables))
    if size_bytes > BYTES_MAX:
        raise VariablesError(
            _INVALID, f"the variables exceed the 4KB limit: expected at most {BYTES_MAX} bytes, found {size_bytes}"
        )


async def encrypt_variables(
    process: Process,
    application_id: str,
    variables: Mapping[str, str],
    kms_key_arn: str = "",
    *,
    application: str,
    role_arn: str = "",
    caller: iam.Caller | None = None,
) -> bytes:
    """Checks and encrypts the variables of the application with this id and name. Empty if there are none.

    With `kms_key_arn`, `caller` needs kms:GenerateDataKey and kms:CreateGrant, and the role gets a grant to decrypt them.
    So encrypt them again for another role. Raises VariablesError or BusError.
    """
    check_variables(variables)
    if not variables:
        return b""
    if kms_key_arn and not (role_arn and caller):
        raise VariablesError(_INVALID, "a KMS key needs a role that decrypts the variables; add one, or omit the key")
    context = _build_context(application, application_id)
    with _translate_errors("encrypted", kms_key_arn):
        credentials = await iam.forward_credentials(process, caller if kms_key_arn else None)
        async with _create_client(process, credentials, kms_key_arn) as client:
            if kms_key_arn:
                data_key = await client.generate_data_key(kms_key_arn, context)
                await client.grant_decrypt(data_key.key_id, role_arn, context, name=f"serverless-{application_id}")
            else:
                data_key = await _generate_service_data_key(process, client, context)
    nonce = os.urandom(_NONCE_BYTES)
    ciphertext = AESGCM(data_key.plaintext).encrypt(nonce, msgspec.json.encode(variables), None)
    return msgspec.msgpack.encode(_Envelope(data_key.ciphertext_blob, nonce, ciphertext))


async def decrypt_variables(process: Process, version: Version, caller: iam.Caller | None = None) -> dict[str, str]:
    """Returns the variables of a version. Raises VariablesError, role.RoleError or BusError.

    With a key of the user, `caller` needs kms:Decrypt. Without a caller, the version's role decrypts them.
    """
    configuration = version.configuration
    if not configuration.encrypted_variables:
        return {}
    context = _build_context(version.application, version.application_id)
    with _translate_errors("decrypted", configuration.kms_key_arn):
        envelope = msgspec.msgpack.decode(configuration.encrypted_variables, type=_Envelope)
        if configuration.kms_key_arn and caller is None:
            credentials = await role.issue_credentials(process, version)
        else:
            credentials = await iam.forward_credentials(process, caller if configuration.kms_key_arn else None)
        async with _create_client(process, credentials, configuration.kms_key_arn) as client:
            key = await client.decrypt(envelope.encrypted_key, context)
        return msgspec.json.decode(AESGCM(key).decrypt(envelope.nonce, envelope.ciphertext, None), type=dict[str, str])


async def decrypt_secrets(process: Process, version: Version) -> dict[str, str]:
    """Returns the secrets that a version gets. Raises VariablesError or BusError."""
    configuration = Configuration(encrypted_variables=version.secrets.encrypted)
    return await decrypt_variables(process, msgspec.structs.replace(version, configuration=configuration))


async def find_key_problems(process: Process, versions: Iterable[Version]) -> list[Problem]:
    """Finds the KMS keys of variables and secrets that cannot be used. Raises BusError."""
    uses = set()
    for version in versions:
        configuration = version.configuration
        uses.add((version.application, configuration.kms_key_arn or SERVICE_KEY, configuration.encrypted_variables))
        uses.add((version.application, SERVICE_KEY, version.secrets.encrypted))
    problems = []
    for application, key_name, encrypted in sorted(uses):
        if not encrypted:
            continue
        wrapped_key = msgspec.msgpack.decode(encrypted, type=_Envelope).encrypted_key
        problem = await kms.find_key_problem(process, f"the variables of {application}", key_name, wrapped_key)
        if problem and problem not in problems:
            problems.append(problem)
    return problems


def _build_context(application: str, application_id: str) -> dict[str, str]:
    return {"aws:lambda:FunctionArn": role.format_function_arn(application), "sixfold:application-id": application_id}


def _create_client(process: Process, credentials: iam.Credentials, kms_key_arn: str) -> kms.KmsClient:
    match = re.match(r"arn:aws:kms:([^:]+):", kms_key_arn)
    region = match[1] if match else account.REGION
    bus = process.require_bus()
    return kms.KmsClient(bus, credentials, region=region, clock=process.clock, timeout_s=_RESPONSE_TIMEOUT_S)


async def _generate_service_data_key(
    process: Process, client: kms.KmsClient, context: Mapping[str, str]
) -> kms.DataKey:
    """Generates a data key under the service's own key, which is created at its first use."""
    async with FileLock(process.data_dir / "serverless-key.lock").hold(process.clock):
        try:
            return await client.generate_data_key(SERVICE_KEY, context)
        except kms.KmsError as error:
            if error.code != "NotFoundException":
                raise
        description = "Encrypts the variables of released functions"
        arn = await client.create_key(
            alias=SERVICE_KEY, description=description, policy=json.dumps(_SERVICE_KEY_POLICY)
        )
        return await client.generate_data_key(arn, context)


@contextlib.contextmanager
def _translate_errors(participle: str, kms_key_arn: str) -> Iterator[None]:
    prefix = f"the variables cannot be {participle} with the key {kms_key_arn[:200] or SERVICE_KEY}"
    try:
        yield
    except kms.KmsError as error:
        is_transient = error.code in ("KMSInternalException", "ThrottlingException")
        code, advice = _REJECTIONS.get(error.code, ("ServiceException" if is_transient else _INVALID, "check the key"))
        raise VariablesError(code, f"{prefix} ({error}); {advice}") from error
    except (kms.ReplyTimeoutError, AwsError) as error:
        raise VariablesError("ServiceException", f"{prefix}: {error.__cause__ or error}") from error
    except msgspec.DecodeError, InvalidTag:
        raise VariablesError(_INVALID, f"{prefix}: they are damaged; release a version with new variables") from None
