"""Registers the capability `mysql`."""

from __future__ import annotations

from sixfold.capability import Capability, Format, Service

_SERVICES = "sixfold_functions.mysql.services"
_KMS = ("kms-role", "kms-token-file", "gateway-url")

capability = Capability(
    name="mysql",
    summary="MySQL databases whose commits four of six copies have",
    needs=("iam", "kms", "volume"),
    extra="services",
    needs_linux=True,
    events=("sixfold_events.types.mysql",),
    topics="sixfold_functions.mysql.topics:SPECS",
    panels=("sixfold_functions.mysql.panels:panel",),
    commands="sixfold_functions.mysql.cli:app",
    formats=(Format(name="mysql.log", summary="Records and snapshots of databases", version=1),),
    services=(
        Service(
            name="mysql.storage",
            run=f"{_SERVICES}:run_storage",
            summary="Storage node: keeps one of the six copies of a database's log",
            options=("database", "node"),
            settings=("scrub-mb-per-s",),
            instances=(),
            current=f"{_SERVICES}:nodes",
        ),
        Service(
            name="mysql.server",
            run=f"{_SERVICES}:run_server",
            summary="One MariaDB of a database, with its binlog server and, on the primary, the recorder",
            options=("database", "server"),
            settings=("host", "backup-url", *_KMS),
            instances=(),
            current=f"{_SERVICES}:servers",
        ),
        Service(
            name="mysql.rows",
            run=f"{_SERVICES}:run_rows",
            summary="Publishes the changes of a database's subscribed tables as events",
            options=("database",),
            settings=_KMS,
            instances=(),
            current=f"{_SERVICES}:subscribed",
        ),
        Service(
            name="mysql.endpoint",
            run=f"{_SERVICES}:run_endpoint",
            summary="The addresses of a database: primary, replicas and binlog server",
            options=("database",),
            settings=("host",),
            instances=(),
            current=f"{_SERVICES}:endpoints",
        ),
        Service(
            name="mysql.backup",
            run="sixfold_functions.mysql.backup.service:run",
            summary="Backs up a database's log, checks that it can be restored, and stores snapshots",
            options=("database",),
            settings=_KMS,
            instances=(),
            current=f"{_SERVICES}:databases",
        ),
    ),
)
