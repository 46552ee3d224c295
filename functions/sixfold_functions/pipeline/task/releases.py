"""Runs the action that releases functions, as `sixfold release` does. The id of the action's run is the release's id."""

from __future__ import annotations

import asyncio

import msgspec

from sixfold.errors import UsageError
from sixfold.gateway.aws.errors import AwsError
from sixfold.process import Process
from sixfold_functions.pipeline import permission
from sixfold_functions.pipeline.build import artifacts
from sixfold_functions.pipeline.model import Work
from sixfold_functions.serverless import client as serverless


async def start(process: Process, work: Work) -> serverless.Release:
    """Starts the release of an action, with the permissions of its pipeline. Raises DeniedError or UsageError."""
    configuration = work.action.configuration
    options = _parse_options(configuration)
    name = configuration.get("ApplicationName") or serverless.derive_name(work.pipeline, options.entry_point)
    try:
        call = await permission.open_call(process, work, "lambda:UpdateFunctionCode", serverless.format_arn(name))
    except permission.DeniedError as error:
        advice = "A release also needs sixfold:ReleaseModule, and the first one lambda:CreateFunction"
        raise permission.DeniedError(f"{error}. {advice}") from None
    try:
        await serverless.check_release(call, name, options)  # before the artifact is unpacked
        async with artifacts.open_scratch_directory(process) as scratch:
            root = scratch / "work"
            await artifacts.unpack(process, next(iter(work.inputs.values())), root, shared=True)
            if not (root / options.entry_point).is_file():
                raise UsageError(f"the artifact {next(iter(work.inputs))} has no file {options.entry_point[:200]}")
            archive = await asyncio.to_thread(serverless.pack, root / options.entry_point, root=root)
        return await serverless.start_release(
            call,
            name,
            archive.data,
            msgspec.structs.replace(options, entry_point=archive.entry_point),
            source=f"{options.entry_point} in the pipeline {work.pipeline}",
            commit=_find_commit(work),
            is_default_name="ApplicationName" not in configuration,
            release_id=work.run,
            left_out=archive.left_out,
            is_from_pipeline=True,
        )
    except AwsError as error:
        if error.code == "ServiceUnavailable":
            raise
        error_type = permission.DeniedError if error.code == "AccessDeniedException" else UsageError
        raise error_type(error.message) from error


def _find_commit(work: Work) -> str:
    """Returns the commit that the action releases, or else the one for which its execution runs."""
    artifact = next(iter(work.inputs.values()))
    if artifact.format == "git":
        return artifact.revision
    return work.origin.commit if work.origin else ""


def _parse_options(configuration: dict[str, str]) -> serverless.Options:
    try:
        variables = msgspec.json.decode(configuration.get("EnvironmentVariables", "{}"), type=dict[str, str])
    except msgspec.DecodeError as error:
        raise UsageError(f"expected a JSON object of strings in EnvironmentVariables: {error}") from None
    return serverless.Options(
        entry_point=configuration["EntryPoint"],
        memory_mb=_parse_number(configuration, "MemorySize"),
        role=configuration.get("Role"),
        variables=variables,
        canary_s=_parse_canary_s(configuration.get("Canary")),
        canary_partitions=_parse_number(configuration, "CanaryPartitions") or 1,
        allow_untested=_parse_flag(configuration, "AllowUntested"),
    )


def _parse_canary_s(text: str | None) -> int | None:
    if text is None:
        return None
    return 0 if text == "false" else serverless.parse_duration_s(text)


def _parse_number(configuration: dict[str, str], key: str) -> int | None:
    text = configuration.get(key)
    if text is not None and not (text.isascii() and text.isdecimal() and len(text) < 10 and int(text)):
        raise UsageError(f"expected a positive number in {key}, found {text[:50]!r}")
    return None if text is None else int(text)


def _parse_flag(configuration: dict[str, str], key: str) -> bool:
    text = configuration.get(key, "false")
    if text not in ("true", "false"):
        raise UsageError(f"expected true or false in {key}, found {text[:50]!r}")
    return text == "true"
