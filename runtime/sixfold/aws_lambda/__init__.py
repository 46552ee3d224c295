"""AWS Lambda: unchanged handlers `handler(event, context)` as functions.

`handler.py` converts a handler to an ordinary `Function`: it creates Lambda's event from records, and reads failed
records from the response. Each handler runs in its own processes (`execution_environment.py`). `invoke.py` calls one
with JSON. Lambda's API belongs to the services. docs/reference/aws-lambda.md lists what is supported.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from sixfold.aws_lambda.handler import LambdaFunction, lambda_function

__all__ = ["LambdaFunction", "lambda_function"]


def __getattr__(name: str) -> Any:
    """Imports slow modules at first use, so that the command line starts fast."""
    if name in __all__:
        from sixfold.aws_lambda import handler

        return getattr(handler, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
