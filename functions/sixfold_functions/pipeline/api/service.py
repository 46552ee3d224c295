"""Serves CodePipeline's API: finds the caller, checks the parameters, runs the operation.

Calls that change something, and all calls that are denied, are recorded in the audit trail.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Mapping

from botocore.model import StructureShape

from sixfold.gateway import Gateway
from sixfold.gateway.aws import service, validation
from sixfold.gateway.aws.service import Address, AwsError, Call, Service
from sixfold.gateway.aws.validation import Violation
from sixfold_functions.iam import client as iam
from sixfold_functions.pipeline import catalog, client
from sixfold_functions.pipeline.api import action_types, executions, jobs, pipelines, state, tags, webhooks
from sixfold_functions.pipeline.api.request import SOURCE, Operation, Request, Result

_OF_CATALOG: Mapping[str, Operation] = {
    **action_types.OPERATIONS,
    **pipelines.OPERATIONS,
    **tags.OPERATIONS,
    **webhooks.OPERATIONS,
}
OPERATIONS: Mapping[str, Operation] = {**_OF_CATALOG, **executions.OPERATIONS, **jobs.OPERATIONS, **state.OPERATIONS}
_READING = ("Get", "List", "PollFor")
_TOO_SHORT = "Member must have length greater than or equal to "
_SETTING = re.compile(r"(pipeline\.stages\.\d+\.member\.actions\.\d+\.member\.configuration)\..*\.member", re.DOTALL)
_SETTING_CHARS_MAX, _ARN_CHARS_MIN = 50_000, 37
"""Limits that AWS enforces but its API model does not declare."""


def register(gateway: Gateway) -> None:
    """Adds the API to a gateway. Nothing is loaded or read before the first request."""
    process = gateway.process
    recorder = iam.Recorder(process, SOURCE)

    async def answer(call: Call) -> Result:
        model = service.service(call.service).operation_model(call.operation)
        iam.caller_of(call, int(process.clock.now()))  # refuses an unknown caller before the parameters are checked
        validation.refuse(_violations(model.input_shape, call))
        changes = not call.operation.startswith(_READING)
        async with catalog.changing(process) if changes and call.operation in _OF_CATALOG else contextlib.nullcontext():
            request = Request(gateway, call, recorder, await catalog.read(process))
            try:
                result = await _run(request)
            except AwsError as refusal:
                if changes or refusal.code == "AccessDeniedException":
                    await request.record(refusal, request.noted)
                raise
        return validation.shaped_answer(model.output_shape, result)

    addresses = (Address("json", "CodePipeline_20150709"),)
    gateway.aws.append(Service("codepipeline", dict.fromkeys(OPERATIONS, answer), addresses=addresses, validates=True))


async def _run(request: Request) -> Result:
    try:
        return await OPERATIONS[request.call.operation](request)
    except client.RefusedError as refusal:
        raise AwsError(refusal.code, str(refusal)) from refusal


def _violations(shape: StructureShape, call: Call) -> Iterator[Violation]:
    """Yields each way in which the call's parameters violate the API model, worded as AWS CodePipeline does.

    As at AWS, the messages omit the parameters' values, because some of them are secrets.
    """
    for each in validation.violations(shape, call.parameters):
        if setting := _SETTING.fullmatch(each.path):
            if not 1 <= len(each.value) <= _SETTING_CHARS_MAX:
                limits = f"Member must have length less than or equal to {_SETTING_CHARS_MAX}, {_TOO_SHORT}1"
                yield Violation(setting[1], f"Map value must satisfy constraint: [{limits}]")
        elif not (each.path == "reason" and each.value == "" and "pattern" in each.constraint):
            yield each if each.value is None else each._replace(shown="")
        if each.path == "resourceArn" and each.value is not None and len(each.value) < _ARN_CHARS_MIN:
            yield Violation(each.path, f"{_TOO_SHORT}{_ARN_CHARS_MIN}")
