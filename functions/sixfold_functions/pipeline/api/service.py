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
from sixfold_functions.pipeline.api.request import SOURCE, CodePipelineRequest, Operation, Result

_CATALOG_OPERATIONS: Mapping[str, Operation] = {
    **action_types.OPERATIONS,
    **pipelines.OPERATIONS,
    **tags.OPERATIONS,
    **webhooks.OPERATIONS,
}
OPERATIONS: Mapping[str, Operation] = {
    **_CATALOG_OPERATIONS,
    **executions.OPERATIONS,
    **jobs.OPERATIONS,
    **state.OPERATIONS,
}
_READING = ("Get", "List", "PollFor")
_TOO_SHORT = "Member must have length greater than or equal to "
_SETTING = re.compile(r"(pipeline\.stages\.\d+\.member\.actions\.\d+\.member\.configuration)\..*\.member", re.DOTALL)
_SETTING_CHARS_MAX, _ARN_CHARS_MIN = 50_000, 37
"""Limits that AWS enforces but its API model does not declare."""


def register(gateway: Gateway) -> None:
    """Adds the API to a gateway. Nothing is loaded or read before the first request."""
    process = gateway.process
    recorder = iam.CallRecorder(process, SOURCE)

    async def handle(call: Call) -> Result:
        model = service.load_model(call.service).operation_model(call.operation)
        iam.get_caller_session(
            call, int(process.clock.now())
        )  # rejects an unknown caller before the parameters are checked
        validation.reject(_find_violations(model.input_shape, call))
        is_write = not call.operation.startswith(_READING)
        async with (
            catalog.lock(process) if is_write and call.operation in _CATALOG_OPERATIONS else contextlib.nullcontext()
        ):
            request = CodePipelineRequest(gateway, call, recorder, await catalog.read(process))
            try:
                result = await _run(request)
            except AwsError as rejection:
                if is_write or rejection.code == "AccessDeniedException":
                    await request.record(rejection, request.audit_details)
                raise
        return validation.filter_output(model.output_shape, result)

    addresses = (Address("json", "CodePipeline_20150709"),)
    gateway.aws.append(Service("codepipeline", dict.fromkeys(OPERATIONS, handle), addresses=addresses, validates=True))


async def _run(request: CodePipelineRequest) -> Result:
    try:
        return await OPERATIONS[request.call.operation](request)
    except client.RejectedError as rejection:
        raise AwsError(rejection.code, str(rejection)) from rejection


def _find_violations(shape: StructureShape, call: Call) -> Iterator[Violation]:
    """Yields each way in which the call's parameters violate the API model, worded as AWS CodePipeline does.

    As at AWS, the messages omit the parameters' values, because some of them are secrets.
    """
    for violation in validation.find_violations(shape, call.parameters):
        if setting := _SETTING.fullmatch(violation.path):
            if not 1 <= len(violation.value) <= _SETTING_CHARS_MAX:
                limits = f"Member must have length less than or equal to {_SETTING_CHARS_MAX}, {_TOO_SHORT}1"
                yield Violation(setting[1], f"Map value must satisfy constraint: [{limits}]")
        elif not (violation.path == "reason" and violation.value == "" and "pattern" in violation.constraint):
            yield violation if violation.value is None else violation._replace(value_text="")
        if violation.path == "resourceArn" and violation.value is not None and len(violation.value) < _ARN_CHARS_MIN:
            yield Violation(violation.path, f"{_TOO_SHORT}{_ARN_CHARS_MIN}")
