"""The operations that create, change, publish and delete functions. Source: AWS Lambda API Reference.

A change replaces `$LATEST` by a version with a new id, which is also its `RevisionId`. It is complete when the call
returns, so a function is always `Active`.
"""

from __future__ import annotations

import io
import re
import sysconfig
import uuid
import zipfile

from msgspec.structs import replace

from sixfold.aws_lambda.execution_environment import VERSION
from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.aws_lambda.api import RUNTIME, format_version_key
from sixfold_functions.aws_lambda.reference import Reference, invalid_parameter_error
from sixfold_functions.aws_lambda.request import Result, function_not_found_error, get_reference, select_page
from sixfold_functions.iam import client as iam
from sixfold_functions.serverless import changes
from sixfold_functions.serverless.api.hosted_function import ARCHITECTURE, HostedFunction, format_digest
from sixfold_functions.serverless.api.request import LambdaRequest, require_changeable
from sixfold_functions.serverless.build.objects import store_code
from sixfold_functions.serverless.catalog import APPLICATIONS, VERSIONS, format_key
from sixfold_functions.serverless.invocation import routing
from sixfold_functions.serverless.isolation import variables
from sixfold_functions.serverless.isolation.launches import VariablesError
from sixfold_functions.serverless.isolation.role import resolve_role
from sixfold_functions.serverless.model import LATEST, Application, Code, Configuration, Version
from sixfold_functions.shared.catalog import Change

FUNCTIONS_MAX = 1000
VERSIONS_MAX = 1000
"""Of one function."""
NAME_CHARS_MAX = 64
MEMORY_MB_DEFAULT = 128
MEMORY_MB_MAX = 10240
_OLDEST_RUNTIME = "python3.14"
"""Accepted on a newer Python too, because clients such as Terraform reject a name that they do not know yet."""
_HANDLER = re.compile(r"[\w-]+([./][\w-]+)*\.\w+")


async def create_function(request: LambdaRequest) -> Result:
    """Implements CreateFunction."""
    name = request.get_name()
    parameters = request.parameters
    catalog = request.catalog
    arn = Reference(name).format_arn()
    await request.authorize(arn)
    tags = await request.authorize_tags(arn)
    if len(name) > NAME_CHARS_MAX:
        raise invalid_parameter_error(f"FunctionName: expected at most {NAME_CHARS_MAX} characters, found {len(name)}")
    existing = catalog[APPLICATIONS].get(name)
    if request.find_function(name) or (existing and existing.kind == "module"):
        raise AwsError("ResourceConflictException", f"Function already exist: {name}")
    if len(catalog[APPLICATIONS]) >= FUNCTIONS_MAX:
        raise AwsError("CodeStorageExceededException", f"The limit is {FUNCTIONS_MAX} functions; delete one")
    if "Runtime" not in parameters or "Handler" not in parameters:
        raise invalid_parameter_error(
            "Runtime and Handler are mandatory parameters for functions created with deployment packages."
        )
    _check_values(request)
    application = Application(name=name, id=str(uuid.uuid4()), kind="lambda", created_at_ms=_now_ms(request), tags=tags)
    draft = Version(
        id="",
        application=name,
        application_id=application.id,
        number=LATEST,
        code=Code(digest="", size_bytes=0, entry_point=""),
        configuration=Configuration(memory_mb=MEMORY_MB_DEFAULT, region=request.call.region),
        created_at_ms=0,
    )
    draft = await _apply_configuration(request, draft)
    draft = await _apply_code(request, draft, parameters["Code"].get("ZipFile", b""))
    return await _commit_latest(request, HostedFunction(request, application, name), draft, is_new=True)


async def update_function_code(request: LambdaRequest) -> Result:
    """Implements UpdateFunctionCode."""
    function = await request.authorize_change()
    latest = function.get_version()
    request.check_revision(latest.id)
    _check_values(request)
    draft = await _apply_code(request, latest, request.parameters.get("ZipFile", b""))
    if request.parameters.get("DryRun"):
        await request.record()
        return await function.describe_version(draft)
    return await _commit_latest(request, function, draft)


async def update_function_configuration(request: LambdaRequest) -> Result:
    """Implements UpdateFunctionConfiguration."""
    function = await request.authorize_change()
    latest = function.get_version()
    request.check_revision(latest.id)
    _check_values(request)
    return await _commit_latest(request, function, await _apply_configuration(request, latest))


async def publish_version(request: LambdaRequest) -> Result:
    """Implements PublishVersion."""
    function = await request.authorize_change()
    latest = function.get_version()
    request.check_revision(latest.id)
    digest = format_digest(latest)
    if (expected := request.parameters.get("CodeSha256", digest)) != digest:
        raise invalid_parameter_error(
            f"CodeSHA256 ({expected[:100]}) is different from current CodeSHA256 in $LATEST ({digest}). Please try "
            "again with the CodeSHA256 in $LATEST."
        )
    draft = replace(latest, description=request.parameters.get("Description", latest.description))
    version, version_changes = _publish(request, function.application, draft)
    await request.commit(*version_changes, Version=str(version.number))
    return await function.describe_version(version, str(version.number))


async def list_versions_by_function(request: LambdaRequest) -> Result:
    """Implements ListVersionsByFunction."""
    function = await request.authorize_read()
    page, marker = select_page(request, {format_version_key("", number): number for number in function.list_versions()})
    return {"Versions": [await function.describe(number) for number in page], "NextMarker": marker}


async def delete_function(request: LambdaRequest) -> Result:
    """Implements DeleteFunction. As on Lambda, a version that does not exist is no error, and mappings stay."""
    reference = get_reference(request)
    function = request.find_function(reference.name)
    await request.authorize(reference.format_arn(), tags=function.tags if function else {})
    if function is None:
        raise function_not_found_error(reference, request.call.region)
    require_changeable(function)
    if reference.qualifier:
        await request.commit(*_delete_version(request, reference))
    else:
        await request.commit(*changes.delete_application(request.catalog, reference.name))
    return {"StatusCode": 204}


async def get_function_code_signing_config(request: LambdaRequest) -> Result:
    """Implements GetFunctionCodeSigningConfig. No function has one, but Terraform asks at each read."""
    return {"FunctionName": (await request.authorize_read()).name}


def _delete_version(request: LambdaRequest, reference: Reference) -> list[Change]:
    if reference.qualifier == VERSION:
        raise invalid_parameter_error("$LATEST version cannot be deleted without deleting the function.")
    number = routing.parse_number(reference.qualifier)
    if number is None:
        raise invalid_parameter_error("Deletion of aliases is not currently supported.")
    aliases = changes.list_aliases(request.catalog, reference.name)
    if names := [alias.name for alias in aliases if number in alias.numbers]:
        raise AwsError(
            "ResourceConflictException",
            f"Unable to delete version because the following aliases reference it: [{', '.join(names)}]",
        )
    exists = request.catalog.get_version(reference.name, number) is not None
    return [VERSIONS.delete(format_key(reference.name, number))] if exists else []


def _check_values(request: LambdaRequest) -> None:
    """Raises AwsError for a value that the model allows, but this system cannot provide."""
    parameters = request.parameters
    if (runtime := parameters.get("Runtime", RUNTIME)) not in (RUNTIME, _OLDEST_RUNTIME):
        raise invalid_parameter_error(
            f"Runtime: expected {RUNTIME}, the Python of this system, found {runtime}; set it, and build any compiled "
            "packages of the archive for it"
        )
    if (architectures := parameters.get("Architectures", [ARCHITECTURE])) != [ARCHITECTURE]:
        raise invalid_parameter_error(
            f"Architectures: expected {ARCHITECTURE}, the processor of this machine, found {architectures[0]}"
        )
    if "Handler" in parameters and not _HANDLER.fullmatch(parameters["Handler"]):
        raise invalid_parameter_error(f"Handler: expected MODULE.FUNCTION, found {parameters['Handler']}")
    for member, maximum in (("Timeout", routing.TIMEOUT_S_MAX), ("MemorySize", MEMORY_MB_MAX)):
        if parameters.get(member, 0) > maximum:
            raise invalid_parameter_error(f"{member}: expected at most {maximum}, found {parameters[member]}")


async def _apply_code(request: LambdaRequest, version: Version, archive: bytes) -> Version:
    if not archive:
        raise invalid_parameter_error("ZipFile: expected a ZIP archive, found none")
    code = await store_code(request.process, version.application_id, archive, version.code.entry_point)
    if version.configuration.requested_runtime not in ("", RUNTIME):
        _check_compiled_modules(archive)
    return replace(version, code=code)


def _check_compiled_modules(archive: bytes) -> None:
    """Raises AwsError if `archive` has an extension module that only another Python can import."""
    with zipfile.ZipFile(io.BytesIO(archive)) as file:
        for name in file.namelist():
            if re.search(r"\.cpython-[\w-]+\.so$", name) and not name.endswith(sysconfig.get_config_var("EXT_SUFFIX")):
                raise invalid_parameter_error(
                    f"ZipFile: {name[:200]} is compiled for another Python; build the archive for {RUNTIME}, the Python "
                    "of this system"
                )


async def _apply_configuration(request: LambdaRequest, version: Version) -> Version:
    """Returns `version` with the settings that the request has."""
    parameters = request.parameters
    before = version.configuration
    after = replace(
        before,
        runtime=RUNTIME if "Runtime" in parameters else before.runtime,
        requested_runtime=parameters.get("Runtime", before.requested_runtime),
        timeout_s=parameters.get("Timeout", before.timeout_s),
        memory_mb=parameters.get("MemorySize", before.memory_mb),
        kms_key_arn=parameters.get("KMSKeyArn", before.kms_key_arn),
        description=parameters.get("Description", before.description),
    )
    if "Role" in parameters:
        role = await resolve_role(request, parameters["Role"], version.application)
        after = replace(after, role_arn=role.arn, role_id=role.id)
    return replace(
        version,
        code=replace(version.code, entry_point=parameters.get("Handler", version.code.entry_point)),
        configuration=await _apply_variables(request, version, after),
        description=after.description,
    )


async def _apply_variables(request: LambdaRequest, version: Version, after: Configuration) -> Configuration:
    """Returns `after`, the new configuration of `version`, with its variables encrypted for its key and role."""
    before = version.configuration
    environment = request.parameters.get("Environment")
    has_same_key = (before.kms_key_arn, before.role_id) == (after.kms_key_arn, after.role_id)
    if environment is None and has_same_key:
        return after
    if environment is None:
        values = await variables.decrypt_variables(request.process, version, request.caller)
    else:
        values = environment.get("Variables", {})
        # A new ciphertext would count as a change, and Publish would create a version.
        if has_same_key and values == await _find_variables(request, version):
            return after
    encrypted = await variables.encrypt_variables(
        request.process,
        version.application_id,
        values,
        after.kms_key_arn,
        application=version.application,
        role_arn=after.role_arn,
        caller=request.caller,
    )
    return replace(after, variable_names=tuple(sorted(values)), encrypted_variables=encrypted)


async def _find_variables(request: LambdaRequest, version: Version) -> dict[str, str] | None:
    try:
        return await variables.decrypt_variables(request.process, version, request.caller)
    except VariablesError:
        return None


async def _commit_latest(
    request: LambdaRequest, function: HostedFunction, draft: Version, *, is_new: bool = False
) -> Result:
    """Stores `draft` as `$LATEST`, and publishes it if the request says so. Returns the response."""
    version = _stamp(request, draft)
    new_changes: list[Change] = []
    if is_new:
        if function.name in request.catalog[APPLICATIONS]:  # a crash has left a part of an earlier function
            new_changes += changes.delete_application(request.catalog, function.name)
        new_changes.append(APPLICATIONS.put(function.name, function.application))
    new_changes.append(VERSIONS.put(format_key(function.name, LATEST), version))
    qualifier = ""
    if request.parameters.get("Publish"):
        arn = Reference(function.name).format_arn()
        await request.authorize(arn, action="lambda:PublishVersion", tags=function.tags)
        version, version_changes = _publish(request, function.application, version)
        new_changes += version_changes
        qualifier = "" if is_new else str(version.number)  # as on Lambda
    response = await function.describe_version(version, qualifier)
    await request.commit(*new_changes, CodeSha256=format_digest(version), Version=response["Version"])
    return response


def _publish(request: LambdaRequest, application: Application, draft: Version) -> changes.Publication:
    """Returns a new version with the content of `draft`, or the last one if that has the same."""
    versions = changes.list_versions(request.catalog, application.name)
    published = [
        version for version in versions if version.number != LATEST and version.application_id == application.id
    ]
    if published and changes.has_same_content(published[-1], draft):
        return changes.Publication(published[-1], [])
    if len(published) >= VERSIONS_MAX:
        raise AwsError("CodeStorageExceededException", f"The limit is {VERSIONS_MAX} versions; delete old ones")
    return changes.publish_version(application, _stamp(request, draft))


def _stamp(request: LambdaRequest, draft: Version) -> Version:
    """Gives a new version its id, time and author."""
    author = iam.format_session_arn(request.session)
    return replace(draft, id=str(uuid.uuid4()), created_at_ms=_now_ms(request), created_by=author)


def _now_ms(request: LambdaRequest) -> int:
    return round(request.now_s * 1000)
