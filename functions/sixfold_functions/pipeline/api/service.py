"""Declares CodePipeline's API, with its messages for invalid parameters."""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from sixfold.gateway import permissions
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Address
from sixfold_functions.pipeline import catalog, client
from sixfold_functions.pipeline.api import action_types, executions, jobs, pipelines, state, tags, webhooks
from sixfold_functions.pipeline.api.request import SOURCE, CodePipelineRequest
from sixfold_functions.shared.aws import frame, validation
from sixfold_functions.shared.aws.operation import Operation
from sixfold_functions.shared.aws.validation import Violation

if TYPE_CHECKING:
    from botocore.model import OperationModel, StructureShape

_OPERATIONS: Mapping[str, Operation[CodePipelineRequest]] = {
    **action_types.OPERATIONS,
    **executions.OPERATIONS,
    **jobs.OPERATIONS,
    **pipelines.OPERATIONS,
    **state.OPERATIONS,
    **tags.OPERATIONS,
    **webhooks.OPERATIONS,
}
_declare = functools.partial(permissions.declare, "codepipeline")
_LISTS = ("ListActionTypes", "ListPipelines", "ListRuleTypes", "ListWebhooks")
_DECLARATIONS = {
    **_declare(
        [*executions.OPERATIONS, *pipelines.OPERATIONS, *state.OPERATIONS, *tags.OPERATIONS], catalog.to_arn("*")
    ),
    **_declare(webhooks.OPERATIONS, catalog.to_arn("webhook:*")),
    **_declare([*jobs.OPERATIONS, *_LISTS], permissions.NO_RESOURCE),
    **_declare(["CreateCustomActionType", "DeleteCustomActionType", "PollForJobs"], catalog.to_arn("actiontype:*")),
    **_declare(["GetActionType", "UpdateActionType"], catalog.to_arn("actiontype:*"), permissions.NO_RESOURCE),
}
_TOO_SHORT = "Member must have length greater than or equal to "
_SETTING = re.compile(r"(pipeline\.stages\.\d+\.member\.actions\.\d+\.member\.configuration)\..*\.member", re.DOTALL)
_SETTING_CHARS_MAX = 50_000
_ARN_CHARS_MIN = 37
"""Limits that AWS enforces but its API model does not declare."""


@contextlib.contextmanager
def _translate_errors(model: OperationModel) -> Iterator[None]:
    try:
        yield
    except client.RejectedError as rejection:
        raise AwsError(rejection.code, str(rejection)) from rejection


def _validate(model: OperationModel, parameters: Mapping[str, Any]) -> None:
    validation.reject(_find_violations(model.input_shape, parameters))


def _find_violations(shape: StructureShape, parameters: Mapping[str, Any]) -> Iterator[Violation]:
    """Yields each way in which the call's parameters violate the API model, worded as AWS CodePipeline does.

    As at AWS, the messages omit the parameters' values, because some of them are secrets.
    """
    for violation in validation.find_violations(shape, parameters):
        if setting := _SETTING.fullmatch(violation.path):
            if not 1 <= len(violation.value) <= _SETTING_CHARS_MAX:
                limits = f"Member must have length less than or equal to {_SETTING_CHARS_MAX}, {_TOO_SHORT}1"
                yield Violation(setting[1], f"Map value must satisfy constraint: [{limits}]")
        elif not (violation.path == "reason" and violation.value == "" and "pattern" in violation.constraint):
            yield violation if violation.value is None else violation._replace(value_text="")
        if violation.path == "resourceArn" and violation.value is not None and len(violation.value) < _ARN_CHARS_MIN:
            yield Violation(violation.path, f"{_TOO_SHORT}{_ARN_CHARS_MIN}")


CODEPIPELINE = frame.Api(
    name="codepipeline",
    addresses=(Address("json", "CodePipeline_20150709"), Address("cbor", "CodePipeline_20150709")),
    operations=_OPERATIONS,
    declarations=_DECLARATIONS,
    store=catalog.STORE,
    request_type=CodePipelineRequest,
    source=SOURCE,
    validate=_validate,
    translate_errors=_translate_errors,
)
