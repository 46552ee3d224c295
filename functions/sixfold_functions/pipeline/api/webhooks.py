"""Webhooks: their operations, and the public route that starts a pipeline.

Sources: AWS CodePipeline API Reference, "WebhookDefinition"; GitHub Docs, "Validating webhook deliveries".
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import ipaddress
import json
import re
import secrets
import uuid
from collections.abc import Mapping, Sequence

import msgspec
from starlette import requests
from starlette.responses import JSONResponse, Response

from sixfold.gateway import Gateway, Route
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.problems import Problem
from sixfold.gateway.routes import BODY_TIMEOUT_S
from sixfold.process import Process
from sixfold_functions.git import client as git
from sixfold_functions.pipeline import catalog, client, model
from sixfold_functions.pipeline.api import secret_files, tags
from sixfold_functions.pipeline.api.request import CodePipelineRequest, check_limit
from sixfold_functions.pipeline.catalog import PIPELINES, TAGS, WEBHOOKS, Webhook, WebhookDefinition, WebhookFilter
from sixfold_functions.pipeline.source import triggers
from sixfold_functions.shared.aws.operation import Access, Operation, Result

WEBHOOKS_MAX = 300
BODY_BYTES_MAX = 1 << 20
_PATH = "/pipeline/webhooks/{id}/trigger"
_STEP = re.compile(r"""\.([\w-]+)|\['([^']*)'\]|\["([^"]*)"\]|\[(-?[0-9]{1,9})\]|\.\*|\[\*\]""")
"""One step of a JSONPath: a name in three spellings, an index, or all members."""
_JSON_PATH = re.compile(rf"\$(?:{_STEP.pattern})*")
_SECRET = "SecretToken"  # noqa: S105 (the name of a field)
_RANGE = "AllowedIPRange"
_REQUIRED_SETTINGS = {"GITHUB_HMAC": [_SECRET], "IP": [_RANGE], "UNAUTHENTICATED": []}
_SIGNATURES = {"sha256": "x-hub-signature-256", "sha1": "x-hub-signature"}


# Operations.


def _format_webhook(request: CodePipelineRequest, entry: Webhook, history: client.History) -> Result:
    definition = entry.definition
    resource = f"webhook:{definition.name}"
    start_times_s = (execution.started_at_ms / 1000 for execution in history.search(f'"actor":"{resource}"'))
    return {
        "definition": msgspec.to_builtins(definition),
        "url": request.gateway_url + _PATH.format(id=entry.id),
        "arn": request.arn(resource),
        "tags": tags.format_tags(request.catalog.get_tags(resource)),
        "lastTriggered": max(start_times_s, default=None),
    }


def _check(definition: WebhookDefinition) -> None:
    for rule in definition.filters:
        if not _JSON_PATH.fullmatch(rule.json_path):
            problem = f"Request contains invalid filter pattern: {rule.json_path}"
            raise AwsError("InvalidWebhookFilterPatternException", problem)
    kind = definition.authentication
    settings = definition.authentication_configuration
    try:
        if list(settings) != _REQUIRED_SETTINGS[kind]:
            raise ValueError(f"expected {_REQUIRED_SETTINGS[kind]}, found {list(settings)}")
        if kind == "IP":
            ipaddress.ip_network(settings[_RANGE], strict=False)
    except ValueError as error:
        problem = f"The authenticationConfiguration does not fit {kind}: {error}"
        raise AwsError("InvalidWebhookAuthenticationParametersException", problem) from error


async def _put(request: CodePipelineRequest) -> Result:
    definition = msgspec.convert(request.parameters["webhook"], WebhookDefinition)
    name = definition.name
    resource = f"webhook:{definition.name}"
    request.audit_details.update(name=name, targetPipeline=definition.target_pipeline)
    await request.authorize_resource(resource)
    await request.authorize_resource(definition.target_pipeline)  # the webhook lets its owner start it
    previous = request.catalog[WEBHOOKS].get(name)
    tags_change = await tags.plan_for_creation(
        request, resource, f"webhook {name}", request.catalog.get_tags(resource) if previous else {}
    )
    _check(definition)
    if previous is None:
        check_limit(request.catalog[WEBHOOKS], WEBHOOKS_MAX, "webhooks")
    secret = definition.authentication_configuration.get(_SECRET)
    if secret == secret_files.MASK and not (previous and secret_files.read(request.process, resource)):
        problem = f"The webhook has no stored {_SECRET} that {secret} could stand for; give one"
        raise AwsError("InvalidWebhookAuthenticationParametersException", problem)
    await request.record()
    if secret != secret_files.MASK:
        await secret_files.write(request.process, resource, {_SECRET: secret} if secret else {})
    if secret:
        definition = msgspec.structs.replace(definition, authentication_configuration={_SECRET: secret_files.MASK})
    pipeline_id = request.catalog.get_id(definition.target_pipeline)
    entry = Webhook(
        id=previous.id if previous else secrets.token_hex(16), definition=definition, pipeline_id=pipeline_id
    )
    await request.commit(tags_change, WEBHOOKS.put(name, entry))
    return {"webhook": _format_webhook(request, entry, await client.read_history(request.process))}


async def _list(request: CodePipelineRequest) -> Result:
    await request.authorize("*")
    size = request.parameters.get("MaxResults", 100)
    history = await client.read_history(request.process)
    page = request.build_page("webhooks", request.catalog[WEBHOOKS].items(), size=size, cursor="NextToken")
    return {**page, "webhooks": [_format_webhook(request, webhook, history) for webhook in page["webhooks"]]}


async def _delete(request: CodePipelineRequest) -> Result:
    name = request.parameters["name"]
    await request.authorize_resource(f"webhook:{name}")
    await request.commit(WEBHOOKS.delete(name), TAGS.delete(f"webhook:{name}"))
    await secret_files.write(request.process, f"webhook:{name}", {})
    return {}


async def _deregister(request: CodePipelineRequest) -> Result:
    name = request.parameters.get("webhookName", "")
    await request.authorize_resource(f"webhook:{name}")
    if name not in request.catalog[WEBHOOKS]:
        raise AwsError("WebhookNotFoundException")
    if (kind := request.catalog[WEBHOOKS][name].definition.authentication) != "GITHUB_HMAC":
        problem = f"Webhook {name} must be configured with GITHUB_HMAC authentication type. Type is {kind}."
        raise AwsError("ValidationException", problem)
    return {}


async def _register(request: CodePipelineRequest) -> Result:
    await _deregister(request)
    raise AwsError(
        "ValidationException",
        "Sixfold stores no OAuthToken, so it cannot register a webhook; enter its URL and its secret at GitHub",
    )


OPERATIONS: Mapping[str, Operation[CodePipelineRequest]] = {
    "DeleteWebhook": Operation(_delete, Access.LOCKED_WRITE),
    "DeregisterWebhookWithThirdParty": Operation(_deregister, Access.LOCKED_WRITE),
    "ListWebhooks": Operation(_list, Access.READ),
    "PutWebhook": Operation(_put, Access.LOCKED_WRITE),
    "RegisterWebhookWithThirdParty": Operation(_register, Access.LOCKED_WRITE),
}


# Requests from outside.


def routes(gateway: Gateway) -> Sequence[Route]:
    """Returns the route of all webhooks."""

    async def receive(request: requests.Request) -> Response:
        return await _receive(gateway.process, request)

    return [Route(path=_PATH, endpoint=receive, methods=("POST",), public=True, body_bytes_max=BODY_BYTES_MAX)]


async def _receive(process: Process, request: requests.Request) -> Response:
    pipeline_catalog = await catalog.read(process)
    webhook_id = request.path_params["id"].encode()
    entry = next(
        (
            webhook
            for webhook in pipeline_catalog[WEBHOOKS].values()
            if hmac.compare_digest(webhook.id.encode(), webhook_id)
        ),
        None,
    )
    if entry is None:
        raise Problem(404, "there is no webhook with this URL; ListWebhooks shows the URLs")
    definition = entry.definition
    try:
        body = await asyncio.wait_for(request.body(), BODY_TIMEOUT_S)
    except TimeoutError, requests.ClientDisconnect:
        raise Problem(408, f"the request's body did not arrive within {BODY_TIMEOUT_S:g} s") from None
    delivery = _authenticate_delivery(process, definition, request, body)
    try:
        payload = json.loads(body)
    except ValueError, RecursionError:
        raise Problem(400, "expected a body in JSON; set the webhook's content type to application/json") from None
    name = definition.target_pipeline
    target = definition.target_action
    if entry.pipeline_id in pipeline_catalog[PIPELINES]:
        name = pipeline_catalog[PIPELINES][entry.pipeline_id].declaration["name"]
    is_target = name in pipeline_catalog.declarations and entry.pipeline_id in ("", pipeline_catalog.get_id(name))
    stages = pipeline_catalog.declarations[name].stages[:1] if is_target else []
    action = next((action for stage in stages for action in stage.actions if action.name == target), None)
    if action is None:
        raise Problem(
            409, f"there is no pipeline {name} with a source action {target}; create it, or change the webhook"
        )
    for rule in definition.filters:
        if not _matches(rule, payload, action.configuration):
            return JSONResponse({"ignored": f"the filter for {rule.json_path} does not match"})
    # A pipeline that is created again must not get the ids, and so the stored build results, of the deleted one.
    execution = model.derive_id(
        entry.id, pipeline_catalog.get_id(name), pipeline_catalog.pipelines[name].created_s, delivery
    )
    actor = f"webhook:{definition.name}"
    try:
        trigger = await triggers.start(
            process, name, execution=execution, actor=actor, trigger="Webhook", detail=catalog.to_arn(actor)
        )
        await client.send(process, trigger)
    except git.GitError as error:
        raise Problem(409, str(error)) from error
    except client.ReplyTimeoutError as error:
        raise Problem(503, str(error)) from error
    return JSONResponse({"pipelineExecutionId": execution})


def _authenticate_delivery(
    process: Process, definition: WebhookDefinition, request: requests.Request, body: bytes
) -> str:
    """Authenticates the sender of a webhook request, and returns an id for this delivery.

    A repeated delivery gets the same id if it is signed or has GitHub's delivery header. Raises Problem (HTTP 403) if
    the authentication fails.
    """
    if definition.authentication == "GITHUB_HMAC":
        secret = secret_files.read(process, f"webhook:{definition.name}").get(_SECRET, "").encode()
        algorithm = "sha256" if _SIGNATURES["sha256"] in request.headers else "sha1"
        expected = f"{algorithm}={hmac.digest(secret, body, algorithm).hex()}"
        if not (
            secret and hmac.compare_digest(expected.encode(), request.headers.get(_SIGNATURES[algorithm], "").encode())
        ):
            raise Problem(403, f"expected the header X-Hub-Signature-256, made with the webhook's {_SECRET}")
        return hashlib.sha256(body).hexdigest()  # the signature covers no header
    if definition.authentication == "IP":
        allowed = ipaddress.ip_network(definition.authentication_configuration[_RANGE], strict=False)
        if not _is_in_network(request.client.host if request.client else "", allowed):
            raise Problem(403, f"the sender's address is not in the webhook's {_RANGE}")
    return request.headers.get("x-github-delivery") or str(uuid.uuid4())


def _is_in_network(sender: str, allowed: ipaddress.IPv4Network | ipaddress.IPv6Network) -> bool:
    try:
        address = ipaddress.ip_address(sender)
    except ValueError:
        return False
    return (getattr(address, "ipv4_mapped", None) or address) in allowed


def _matches(rule: WebhookFilter, payload: object, configuration: Mapping[str, str]) -> bool:
    """Returns whether a webhook's `payload` matches the filter `rule`.

    The rule's JSONPath must select a value that equals the rule's `matchEquals`, or any value if that is not set.
    """
    values = [payload]
    for step in _STEP.finditer(rule.json_path):
        values = [child for parent in values for child in _select(parent, step)]
    if rule.match_equals is None:
        return bool(values)
    expected = re.sub(r"\{(\w+)\}", lambda match: configuration.get(match[1], match[0]), rule.match_equals)
    return any(expected == (value if isinstance(value, str) else json.dumps(value)) for value in values)


def _select(value: object, step: re.Match[str]) -> list[object]:
    name = step[step.lastindex or 0]
    index = step[4]
    if isinstance(value, dict) and index is None:
        if step.lastindex is None:
            return list(value.values())
        return [value[name]] if name in value else []
    if isinstance(value, list) and index is not None:
        return [value[int(index)]] if -len(value) <= int(index) < len(value) else []
    return value if isinstance(value, list) and step.lastindex is None else []
