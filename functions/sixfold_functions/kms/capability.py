"""Registers the capabilities `kms` and `audit`."""

from __future__ import annotations

from sixfold.capability import Capability, Store

capability = Capability(
    name="kms",
    summary="Keys, encryption and signatures, as in AWS KMS",
    needs=("iam",),
    extra="services",
    stores=(
        Store("directory", "audit", "the archives of the audit trail, until they are moved elsewhere", grows=True),
        Store("topic", "kms.audit.archive", "the position of the archive"),
        Store("directory", "kms", "the root key"),
        Store("topic", "kms.keys", "one record for each key, alias and grant"),
        Store("topic", "kms.audit", "about 8 MiB; older records move to the archive"),
        Store("topic", "kms.audit.checkpoints", "those of the records in kms.audit"),
        Store("table", "kms.serve/state", "the requests of the last 11 minutes"),
        Store("table", "kms.checkpoint/trees", "one small row for each audit chain"),
    ),
    handlers="sixfold_functions.kms.handlers",
    events=("sixfold_events.types.kms",),
    topics="sixfold_functions.kms.topics:TOPICS",
    routes="sixfold_functions.kms.routes:routes",
    panels=("sixfold_functions.kms.panels:panel",),
    commands="sixfold_functions.kms.cli.keys:app",
    command_groups={"iam policies": ("sixfold_functions.kms.cli.policy:app", "Explain and check policies.")},
    field_keys="sixfold_functions.kms.field_encryption:open_keys",
    field_topics=("kms.requests", "kms.replies"),
    in_every_zone=True,
    home_only=("kms.maintenance", "kms.archive"),
    deep_checks={"audit-archive": "sixfold_functions.kms.audit.checks:problems"},
)

audit = Capability(
    name="audit",
    summary="Signed audit trail of all KMS, IAM and STS calls",
    extra="services",
    panels=("sixfold_functions.kms.audit.panels:panel",),
    commands="sixfold_functions.kms.audit.cli:app",
)
"""The audit trail is a separate capability, so that its commands are `sixfold audit …`."""
