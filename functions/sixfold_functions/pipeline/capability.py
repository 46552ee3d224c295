"""Registers the capability `pipeline`."""

from __future__ import annotations

from sixfold.capability import Capability, Store

capability = Capability(
    name="pipeline",
    summary="Pipelines that build and deploy pushed commits",
    needs=("git", "iam"),
    extra="services",
    needs_linux=True,
    stores=(
        Store("directory", "pipeline/builds", "logs of 30 days, at most 5,000 builds and 2 GiB"),
        Store("directory", "pipeline/caches", "at most 500 caches and 16 GiB"),
        Store("directory", "pipeline/scratch", "temporary files, for at most a day"),
        Store("directory", "pipeline/uploads", "the uploads of running jobs"),
        Store(
            "topic",
            "pipeline.catalog",
            "one record for each resource, and a limited number of versions of each pipeline",
        ),
        Store("topic", "pipeline.status", "the retained executions of each pipeline, by default 100"),
        Store("table", "pipeline.advance/state", "the retained executions of each pipeline, by default 100"),
        Store(
            "table",
            "pipeline.mirror/pull_requests",
            "one small row for each pull request of a connected repository",
            grows=True,
        ),
    ),
    handlers="sixfold_functions.pipeline.handlers",
    events=("sixfold_events.types.pipeline",),
    topics="sixfold_functions.pipeline.topics:TOPICS",
    garbage="sixfold_functions.pipeline.retention:find_garbage",
    garbage_collector="sixfold_functions.shared.stores.garbage_collection:run_periodically",
    routes="sixfold_functions.pipeline.routes:routes",
    panels=("sixfold_functions.pipeline.panels:panel",),
    commands="sixfold_functions.pipeline.cli.main:app",
    command_groups={"gc": ("sixfold_functions.pipeline.cli.gc:gc", "Delete stored objects that nothing needs.")},
    zone_commands=("pipeline lint",),
    bus_checks={"pipeline-secrets": "sixfold_functions.pipeline.api.lost_secrets:check_secrets"},
    work_checks={"pipelines": "sixfold_functions.pipeline.checks:check_pipelines"},
    security_warning="sixfold_functions.pipeline.build.build_user:get_isolation_warning",
    deep_checks={"artifacts": "sixfold_functions.shared.stores.artifact_check:check_artifacts"},
    state_files=(
        "sixfold_functions.pipeline.api.artifact_store:UPLOAD",
        "sixfold_functions.pipeline.api.secret_files:JOBS_KEY",
        "sixfold_functions.pipeline.api.secret_files:SECRETS",
        "sixfold_functions.pipeline.build.builder:RESULT_FILE",
        "sixfold_functions.pipeline.build.cache:SIZE_FILE",
        "sixfold_functions.pipeline.build.logs:TESTS_FILE",
        "sixfold_functions.pipeline.connections.connection:SECRETS",
    ),
)
