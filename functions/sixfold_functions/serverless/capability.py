"""Registers the capability `serverless`."""

from __future__ import annotations

from sixfold.capability import Capability, Store

capability = Capability(
    name="serverless",
    summary="Released functions, which the system runs, scales and rolls back",
    needs=("iam", "kms"),
    extra="services",
    needs_linux=True,
    security_warning="sixfold_functions.sandbox:get_functions_warning",
    stores=(
        Store("directory", "serverless/installed", "the code and packages of the versions in the catalog"),
        Store("topic", "serverless.catalog", "one record for each application and alias, and their latest versions"),
        Store("topic", "serverless.status", "one record for each released function"),
    ),
    garbage="sixfold_functions.serverless.build.retention:find_garbage",
    handlers="sixfold_functions.serverless.handlers",
    events=("sixfold_events.types.serverless",),
    panels=("sixfold_functions.serverless.panels:panel",),
    topics="sixfold_functions.serverless.catalog:TOPICS",
)
