"""Registers the capability `mysql`."""

from __future__ import annotations

from sixfold.capability import Capability, Format, Store

capability = Capability(
    name="mysql",
    summary="MySQL databases whose commits four of six copies have",
    needs=("iam", "kms", "volume"),
    extra="services",
    needs_linux=True,
    stores=(
        Store("directory", "mysql", "the data of each database", grows=True),
        Store("topic", "mysql.accounts", "one record for each database"),
        Store("topic", "mysql.backups", "two records for each database, and one for each gap in its log"),
        Store("topic", "mysql.databases", "one record for each database"),
        Store("topic", "mysql.rows.*", "one checkpoint for each database"),
    ),
    handlers="sixfold_functions.mysql.handlers",
    events=("sixfold_events.types.mysql",),
    topics="sixfold_functions.mysql.topics:TOPICS",
    panels=("sixfold_functions.mysql.panels:panel",),
    routes="sixfold_functions.mysql.routes:routes",
    commands="sixfold_functions.mysql.cli:app",
    work_checks={"databases": "sixfold_functions.mysql.checks:check_databases"},
    formats=(Format(name="mysql.log", summary="Records and snapshots of databases", version=1),),
    in_every_zone=True,
    home_only=("mysql.backup", "mysql.rows"),
    sync_zone="sixfold_functions.mysql.instances:sync_zone",
    state_files=(
        "sixfold_functions.mysql.backup.service:FIRST_START",
        "sixfold_functions.mysql.instances:SERVER_VOLUME",
    ),
)
