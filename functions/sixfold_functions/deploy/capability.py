"""Registers the capability `deploy`."""

from __future__ import annotations

from sixfold.capability import Capability, Store

capability = Capability(
    name="deploy",
    summary="Deployments to instances by their agents",
    needs=("git", "iam"),
    extra="services",
    needs_linux=True,
    stores=(
        Store("directory", "deploy/balancers", "the configuration of each load balancer"),
        Store("directory", "deploy/github-tokens", "one small file for each token"),
        Store(
            "directory", "deploy/instances", "for each local instance, its files and 5 revisions of each existing group"
        ),
        Store("directory", "deploy.locks", "one small file for each group"),
        Store("topic", "deploy.agents", "one record for each instance name"),
        Store(
            "topic",
            "deploy.catalog",
            "one record for each resource and upload, and 1,000 revisions of each application",
        ),
        Store("topic", "deploy.status", "the last 20,000 deployments, and those that keep an artifact"),
        Store("table", "deploy.step/groups", "one row for each group, also a deleted one"),
        Store("table", "deploy.traffic/pools", "one row for each load balancer"),
    ),
    handlers="sixfold_functions.deploy.handlers",
    events=("sixfold_events.types.deploy",),
    topics="sixfold_functions.deploy.topics:TOPICS",
    garbage="sixfold_functions.deploy.retention:find_garbage",
    routes="sixfold_functions.deploy.routes:routes",
    panels=("sixfold_functions.deploy.panels:panel",),
    commands="sixfold_functions.deploy.cli.main:app",
    needs_no_lease=("deploy.agent", "deploy.balancer"),
    security_warning="sixfold_functions.shared.programs.sandbox:get_hooks_warning",
    after_stop="sixfold_functions.deploy.instances.local_processes:end_all",
    state_files=(
        "sixfold_functions.deploy.agent.state_directory:HANDLED",
        "sixfold_functions.deploy.agent.state_directory:JOURNAL",
        "sixfold_functions.deploy.agent.state_directory:CLEANUP_MANIFEST",
        "sixfold_functions.deploy.agent.state_directory:LAST_INSTALL",
        "sixfold_functions.deploy.revision.sources:TOKEN_FILE",
    ),
    bus_checks={"revisions": "sixfold_functions.deploy.checks:check_revisions"},
    work_checks={"deployments": "sixfold_functions.deploy.checks:check_deployments"},
    deep_checks={
        "artifacts": "sixfold_functions.shared.stores.artifact_check:check_artifacts",
        "signing-key": "sixfold_functions.deploy.instances.signed_command:problems",
    },
)
