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

from starlette import requests
from starlette.responses import JSONResponse, Response

from sixfold.gateway import Gateway, Route
from sixfold.gateway.aws.service import AwsError
from sixfold.gateway.problems import Problem
from sixfold.gateway.routes import BODY_S
from sixfold.process import Process
from sixfold_functions.catalog import Document
from sixfold_functions.git import client as git
from sixfold_functions.pipeline import catalog, client, model, triggers
from sixfold_functions.pipeline.api import secret_files, tags
from sixfold_functions.pipeline.api.request import Operation, Request, Result, check_room

WEBHOOKS_MAX = 300
BODY_BYTES_MAX = 1 << 20
_PATH = "/pipeline/webhooks/{id}/trigger"
_STEP = re.compile(r"""\.([\w-]+)|\['([^']*)'\]|\["([^"]*)"\]|\[(-?[0-9]{1,9})\]|\.\*|\[\*\]""")
"""One step of a JSONPath: a name in three spellings, an index, or all members."""
_JSON_PATH = re.compile(rf"\$(?:{_STEP.pattern})*")
_SECRET, _RANGE = "SecretToken", "AllowedIPRange"
_NEEDED = {"GITHUB_HMAC": [_SECRET], "IP": [_RANGE], "UNAUTHENTICATED": []}
_SIGNATURES = {"sha256": "x-hub-signature-256", "sha1": "x-hub-signature"}


# Operations.


def _item(request: Request, entry: Document, history: client.History) -> Document:
    definition = entry["definition"]
    resource = f"webhook:{definition['name']}"
    started = (each.started_at_ms / 1000 for each in history.mentioning(f'"actor":"{resource}"'))
    return {
        "definition": definition,
        "url": request.gateway_url + _PATH.format(id=entry["id"]),
        "arn": request.arn(resource),
        "tags": tags.listed(request.tags_of(resource)),
        "lastTriggered": max(started, default=None),
    }


def _check(definition: Document) -> None:
    for each in definition["filters"]:
        if not _JSON_PATH.fullmatch(each["jsonPath"]):
            problem = f"Request contains invalid filter pattern: {each['jsonPath']}"
            raise AwsError("InvalidWebhookFilterPatternException", problem)
    kind, settings = definition["authentication"], definition["authenticationConfiguration"]
    try:
        if list(settings) != _NEEDED[kind]:
            raise ValueError(f"expected {_NEEDED[kind]}, found {list(settings)}")
        if kind == "IP":
            ipaddress.ip_network(settings[_RANGE], strict=False)
    except ValueError as error:
        problem = f"The authenticationConfiguration does not fit {kind}: {error}"
        raise AwsError("InvalidWebhookAuthenticationParametersException", problem) from error


async def _put(request: Request) -> Result:
    definition = dict(request.given["webhook"])
    name, resource = definition["name"], f"webhook:{definition['name']}"
    request.noted.update(name=name, targetPipeline=definition["targetPipeline"])
    await request.allow_resource(resource)
    await request.allow_resource(definition["targetPipeline"])  # the webhook lets its owner start it
    before = request.known.all("webhook").get(name)
    tagged = await tags.of_creation(request, resource, f"webhook {name}", request.tags_of(resource) if before else {})
    _check(definition)
    if before is None:
        check_room(request.known.all("webhook"), WEBHOOKS_MAX, "webhooks")
    secret = definition["authenticationConfiguration"].get(_SECRET)
    if secret == secret_files.MASK and not (before and secret_files.read(request.process, resource)):
        problem = f"The webhook has no stored {_SECRET} that {secret} could stand for; give one"
        raise AwsError("InvalidWebhookAuthenticationParametersException", problem)
    await request.record(noted=request.noted)
    if secret != secret_files.MASK:
        await secret_files.write(request.process, resource, {_SECRET: secret} if secret else {})
    if secret:
        definition["authenticationConfiguration"] = {_SECRET: secret_files.MASK}
    entry = {"definition": definition, "id": before["id"] if before else secrets.token_hex(16)}
    await request.commit(tagged, ("webhook", name, entry))
    return {"webhook": _item(request, entry, await client.history(request.process))}


async def _list(request: Request) -> Result:
    await request.allow("*")
    size, history = request.given.get("MaxResults", 100), await client.history(request.process)
    page = request.page("webhooks", request.known.all("webhook").items(), size=size, cursor="NextToken")
    return {**page, "webhooks": [_item(request, each, history) for each in page["webhooks"]]}


async def _delete(request: Request) -> Result:
    name = request.given["name"]
    await request.allow_resource(f"webhook:{name}")
    await request.commit(("webhook", name, None), ("tags", f"webhook:{name}", None))
    await secret_files.write(request.process, f"webhook:{name}", {})
    return {}


async def _deregister(request: Request) -> Result:
    name = request.given.get("webhookName", "")
    await request.allow_resource(f"webhook:{name}")
    if name not in request.known.all("webhook"):
        raise AwsError("WebhookNotFoundException")
    if (kind := request.known.all("webhook")[name]["definition"]["authentication"]) != "GITHUB_HMAC":
        problem = f"Webhook {name} must be configured with GITHUB_HMAC authentication type. Type is {kind}."
        raise AwsError("ValidationException", problem)
    return {}


async def _register(request: Request) -> Result:
    await _deregister(request)
    raise AwsError(
        "ValidationException",
        "Sixfold stores no OAuthToken, so it cannot register a webhook; enter its URL and its secret at GitHub",
    )


OPERATIONS: Mapping[str, Operation] = {
    "DeleteWebhook": _delete,
    "DeregisterWebhookWithThirdParty": _deregister,
    "ListWebhooks": _list,
    "PutWebhook": _put,
    "RegisterWebhookWithThirdParty": _register,
}


# Requests from outside.


def routes(gateway: Gateway) -> Sequence[Route]:
    """Returns the route of all webhooks."""

    async def receive(request: requests.Request) -> Response:
        return await _receive(gateway.process, request)

    return [Route(path=_PATH, endpoint=receive, methods=("POST",), public=True, body_bytes_max=BODY_BYTES_MAX)]


async def _receive(process: Process, request: requests.Request) -> Response:
    known, given = await catalog.read(process), request.path_params["id"].encode()
    entry = next(
        (each for each in known.all("webhook").values() if hmac.compare_digest(each["id"].encode(), given)), None
    )
    if entry is None:
        raise Problem(404, "there is no webhook with this URL; ListWebhooks shows the URLs")
    definition = entry["definition"]
    try:
        body = await asyncio.wait_for(request.body(), BODY_S)
    except (TimeoutError, requests.ClientDisconnect):
        raise Problem(408, f"the request's body did not arrive within {BODY_S:g} s") from None
    delivery = _delivery(process, definition, request, body)
    try:
        payload = json.loads(body)
    except (ValueError, RecursionError):
        raise Problem(400, "expected a body in JSON; set the webhook's content type to application/json") from None
    name, target = definition["targetPipeline"], definition["targetAction"]
    stages = known.declarations[name].stages[:1] if name in known.declarations else []
    action = next((each for stage in stages for each in stage.actions if each.name == target), None)
    if action is None:
        raise Problem(
            409, f"there is no pipeline {name} with a source action {target}; create it, or change the webhook"
        )
    for each in definition["filters"]:
        if not _matches(each, payload, action.configuration):
            return JSONResponse({"ignored": f"the filter for {each['jsonPath']} does not match"})
    # A pipeline that is created again must not get the ids, and so the stored build results, of the deleted one.
    execution = model.derived_id(entry["id"], name, known.all("pipeline")[name]["created"], delivery)
    actor = f"webhook:{definition['name']}"
    try:
        started = await triggers.start(
            process, name, execution=execution, actor=actor, trigger="Webhook", detail=catalog.arn_of(actor)
        )
        await client.send(process, started)
    except git.GitError as error:
        raise Problem(409, str(error)) from error
    except client.NotAnsweredError as error:
        raise Problem(503, str(error)) from error
    return JSONResponse({"pipelineExecutionId": execution})


def _delivery(process: Process, definition: Document, request: requests.Request, body: bytes) -> str:
    """Authenticates the sender of a webhook request, and returns an id for this delivery.

    A repeated delivery gets the same id if it is signed or has GitHub's delivery header. Raises Problem (HTTP 403) if
    the authentication fails.
    """
    if definition["authentication"] == "GITHUB_HMAC":
        secret = secret_files.read(process, f"webhook:{definition['name']}").get(_SECRET, "").encode()
        algorithm = "sha256" if _SIGNATURES["sha256"] in request.headers else "sha1"
        expected = f"{algorithm}={hmac.digest(secret, body, algorithm).hex()}"
        if not (
            secret and hmac.compare_digest(expected.encode(), request.headers.get(_SIGNATURES[algorithm], "").encode())
        ):
            raise Problem(403, f"expected the header X-Hub-Signature-256, made with the webhook's {_SECRET}")
        return hashlib.sha256(body).hexdigest()  # the signature covers no header
    if definition["authentication"] == "IP":
        allowed = ipaddress.ip_network(definition["authenticationConfiguration"][_RANGE], strict=False)
        if not _is_in(request.client.host if request.client else "", allowed):
            raise Problem(403, f"the sender's address is not in the webhook's {_RANGE}")
    return request.headers.get("x-github-delivery") or str(uuid.uuid4())


def _is_in(sender: str, allowed: ipaddress.IPv4Network | ipaddress.IPv6Network) -> bool:
    try:
        address = ipaddress.ip_address(sender)
    except ValueError:
        return False
    return (getattr(address, "ipv4_mapped", None) or address) in allowed


def _matches(rule: Document, payload: object, configuration: Mapping[str, str]) -> bool:
    """Returns whether a webhook's `payload` matches the filter `rule`.

    The rule's JSONPath must select a value that equals the rule's `matchEquals`, or any value if that is not set.
    """
    values = [payload]
    for step in _STEP.finditer(rule["jsonPath"]):
        values = [found for each in values for found in _selected(each, step)]
    if "matchEquals" not in rule:
        return bool(values)
    wanted = re.sub(r"\{(\w+)\}", lambda found: configuration.get(found[1], found[0]), rule["matchEquals"])
    return any(wanted == (each if isinstance(each, str) else json.dumps(each)) for each in values)


def _selected(value: object, step: re.Match[str]) -> list[object]:
    name, index = step[step.lastindex or 0], step[4]
    if isinstance(value, dict) and index is None:
        return list(value.values()) if step.lastindex is None else [value[name]] if name in value else []
    if isinstance(value, list) and index is not None:
        return [value[int(index)]] if -len(value) <= int(index) < len(value) else []
    return value if isinstance(value, list) and step.lastindex is None else []
