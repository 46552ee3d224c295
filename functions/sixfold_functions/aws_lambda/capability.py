"""Registers the capability `lambda`."""

from __future__ import annotations

from sixfold.capability import Capability, Store

capability = Capability(
    name="lambda",
    summary="AWS Lambda's API for functions",
    extra="services",
    is_always_loaded=True,
    events=("sixfold_events.types.aws_lambda",),
    stores=(Store("topic", "lambda.mappings", "one record for each mapping"),),
    topics="sixfold_functions.aws_lambda.topics:TOPICS",
    routes="sixfold_functions.aws_lambda.routes:routes",
    aws_protocols="sixfold_functions.shared.aws.protocols:AwsProtocols",
    build_function="sixfold_functions.aws_lambda.asynchronous:build_invoker",
    run_with_functions="sixfold_functions.aws_lambda.event_source_mappings:run_mappings",
)
