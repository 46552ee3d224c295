"""Registers the capability `git`."""

from __future__ import annotations

from sixfold.capability import Capability, Store

capability = Capability(
    name="git",
    summary="Git repositories over HTTP and SSH, with code review",
    needs=("iam",),
    extra="services",
    stores=(
        Store("directory", "git", "what refs, pull requests and pipelines need, and the rest for 14 days", grows=True),
        Store("topic", "git.catalog", "all pull requests and comments, until their repository is deleted", grows=True),
    ),
    handlers="sixfold_functions.git.handlers",
    events=("sixfold_events.types.git",),
    topics="sixfold_functions.git.topics:TOPICS",
    garbage="sixfold_functions.git.maintenance.lfs_retention:find_garbage",
    routes="sixfold_functions.git.routes:routes",
    panels=("sixfold_functions.git.panels:repositories", "sixfold_functions.git.panels:pulls"),
    commands="sixfold_functions.git.cli.main:app",
    zone_commands=("git login", "git protections", "git setup", "pr"),
    checks={"git": "sixfold_functions.git.storage.command:problems"},
    bus_checks={"pushes": "sixfold_functions.git.checks:check_pushes"},
    command_groups={
        "pr": ("sixfold_functions.git.review.cli.pull_requests:app", "Open, review and merge pull requests.")
    },
    state_files=(
        "sixfold_functions.git.pushes.lost_pushes:LOST_PUSHES",
        "sixfold_functions.git.maintenance.pruner:UNREACHABLE",
        "sixfold_functions.git.pushes.push_events:PUBLISHED",
        "sixfold_functions.git.pushes.recovery:COMPARED",
        "sixfold_functions.git.storage.repositories:REPOSITORY_ID",
        "sixfold_functions.git.transport.ssh_access:ANNOUNCEMENT",
    ),
    deep_checks={
        "artifacts": "sixfold_functions.shared.stores.artifact_check:check_artifacts",
        "repositories": "sixfold_functions.git.checks:problems",
    },
)
