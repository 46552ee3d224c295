"""Registers the capability `serverless`."""

from __future__ import annotations

from sixfold.capability import Capability, Store

_CLI = "sixfold_functions.serverless.cli"

capability = Capability(
    name="serverless",
    summary="Released functions, which the system runs, scales and rolls back",
    needs=("iam", "kms"),
    extra="services",
    client_extra="gateway",
    needs_linux=True,
    security_warning="sixfold_functions.shared.programs.sandbox:get_functions_warning",
    bus_checks={"released-functions": "sixfold_functions.serverless.checks:check_functions"},
    work_checks={"released-functions": "sixfold_functions.serverless.checks:check_applications"},
    stores=(
        Store("directory", "serverless/installed", "the code and packages of the versions in the catalog"),
        Store("directory", "serverless/data", "the data directory of each application, until it is deleted"),
        Store("directory", "serverless/launches", "the /tmp of each running version, until its processes end"),
        Store("directory", "release-exports", "the tables before each release of the last 7 days, at most 4 GiB"),
        Store("table", "serverless.release/sixfold-runs", "the runs of releases, for 7 days after their end"),
        Store("topic", "serverless.catalog", "one record for each application and alias, and their latest versions"),
        Store("topic", "serverless.status", "one record for each released function"),
        Store("topic", "serverless.objects", "on Kubernetes, one record for each version in the catalog"),
    ),
    deep_checks={"artifacts": "sixfold_functions.shared.stores.artifact_check:check_artifacts"},
    state_files=("sixfold_functions.serverless.api.downloads:KEY",),
    applications="sixfold_functions.serverless.manifests:list_applications",
    garbage="sixfold_functions.serverless.build.retention:find_garbage",
    routes="sixfold_functions.serverless.routes:routes",
    command_groups={
        "release": (f"{_CLI}:release", "Let the system run your functions as a new version."),
        "releases": (f"{_CLI}:app", "List, show, roll back, promote and configure releases."),
    },
    handlers="sixfold_functions.serverless.handlers",
    events=("sixfold_events.types.serverless",),
    panels=("sixfold_functions.serverless.panels:panel",),
    topics="sixfold_functions.serverless.topics:TOPICS",
)
