"""Finds secrets that the catalog refers to and that have no file, as after a restore of the files alone."""

from __future__ import annotations

from collections.abc import AsyncIterator

import msgspec

from sixfold import errors
from sixfold.capability import Problem
from sixfold.process import Process
from sixfold_functions.pipeline import catalog
from sixfold_functions.pipeline.api import action_types, declaration, secret_files
from sixfold_functions.pipeline.connections import connection
from sixfold_functions.pipeline.model import Action


class LostSecretError(errors.SixfoldError):
    """A secret setting of a custom action has no stored value."""


async def require(process: Process, pipeline: str, stage: str, action: Action) -> None:
    """Raises LostSecretError if a secret of `action` is missing. `pipeline` was created with the API."""
    type_id = msgspec.to_builtins(action.action_type_id)
    kind = (await catalog.read(process))[catalog.ACTION_TYPES].get(action_types.to_key(type_id))
    for setting in kind.properties if kind else ():
        name = declaration.format_secret_name(stage, action.name, type_id, setting.name)
        is_masked = setting.secret and action.configuration.get(setting.name) == secret_files.MASK
        if is_masked and name not in secret_files.read(process, pipeline):
            raise LostSecretError(
                f"the secret {setting.name} of action {action.name} of pipeline {pipeline} is lost; set it again with "
                "UpdatePipeline"
            )


async def check_secrets(process: Process) -> AsyncIterator[Problem]:
    """Yields a problem for `sixfold doctor` for each action, webhook and connection that has lost a secret."""
    if not await process.require_bus().topics([catalog.STORE.topic.name]):
        return
    pipeline_catalog = await catalog.read(process)
    for name in list(filter(pipeline_catalog.is_from_api, pipeline_catalog.declarations)):
        for stage in pipeline_catalog.declarations[name].stages:
            for action in stage.actions:
                try:
                    await require(process, name, stage.name, action)
                except LostSecretError as error:
                    yield Problem.from_error(error)
    for name, webhook in list(pipeline_catalog[catalog.WEBHOOKS].items()):
        if webhook.definition.authentication == "GITHUB_HMAC" and not secret_files.read(process, f"webhook:{name}"):
            yield Problem(f"the secret of webhook {name} is lost", "set it again with PutWebhook")
    for link in await connection.list_all(process):
        try:
            connection.read_token(process.data_dir, link)
        except errors.SixfoldError as error:
            yield Problem.from_error(error)
