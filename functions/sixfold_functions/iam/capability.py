"""Registers the capability `iam`: users, roles, issuers and their credentials."""

from __future__ import annotations

from sixfold.capability import Capability, Format, Store

capability = Capability(
    name="iam",
    summary="Users, roles, policies and short-lived credentials",
    extra="services",
    events=("sixfold_events.types.iam",),
    topics="sixfold_functions.iam.topics:TOPICS",
    stores=(
        Store("directory", "identity", "one small file for each development issuer"),
        Store("topic", "iam.directory", "one record for each user, role, group, policy and key"),
    ),
    routes="sixfold_functions.iam.routes:routes",
    checks={"root-key": "sixfold_functions.shared.root_key.checks:problems"},
    formats=(
        Format(
            name="root_key",
            summary="The root key file",
            version=1,
            probe="sixfold_functions.shared.root_key.checks:versions",
            path="kms/root",
        ),
    ),
    in_every_zone=True,
    home_commands=("iam issuers create", "iam issuers create-local", "iam issuers create-token"),
    panels=("sixfold_functions.iam.panels:panel",),
    command_groups={
        "iam roles": (
            "sixfold_functions.iam.cli.roles:app",
            "Manage roles, their trust policies and their permissions.",
        ),
        "iam users": ("sixfold_functions.iam.cli.users:app", "Manage users, their access keys and their policies."),
        "iam issuers": (
            "sixfold_functions.iam.cli.issuers:app",
            "Manage issuers of web identity tokens, and create tokens for tests.",
        ),
    },
    state_files=(
        "sixfold_functions.iam.tokens.development_issuer:KEY_FILE",
        "sixfold_functions.shared.root_key.replication:ZONE_STATE",
        "sixfold_functions.shared.root_key.unseal_secrets:LAST_SEAL",
    ),
)
