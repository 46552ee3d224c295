"""Metrics of databases on the gateway's `/metrics`, from the status reports of their servers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from sixfold.process import Process
from sixfold.telemetry.metrics import Metric, Sample
from sixfold_events.types.mysql import DatabaseServerReported
from sixfold_functions.mysql import client, election, topics

UP = Metric("sixfold_mysql_server_up", "gauge", "1 if the database server is the primary or a replica.")
PRIMARY = Metric("sixfold_mysql_server_primary", "gauge", "1 if the database server is the primary.")
LAG = Metric(
    "sixfold_mysql_replica_lag_seconds", "gauge", "Age of the oldest transaction that the replica has not applied."
)
DIFFERENT_SETTINGS = Metric(
    "sixfold_mysql_different_settings", "gauge", "Settings whose value on the server is not that of the database."
)
_ACTIVITY = {
    "connections": Metric("sixfold_mysql_connections", "gauge", "Open connections, including Sixfold's own."),
    "connections_max": Metric("sixfold_mysql_connections_max", "gauge", "The setting `max_connections`."),
    "running_connections": Metric("sixfold_mysql_running_connections", "gauge", "Connections that are not idle."),
    "rejected_connections": Metric(
        "sixfold_mysql_rejected_connections_total", "counter", "Connections that exceeded `max_connections`."
    ),
    "queries": Metric("sixfold_mysql_queries_total", "counter", "Statements from clients, including Sixfold's own."),
    "slow_queries": Metric(
        "sixfold_mysql_slow_queries_total", "counter", "Statements that took longer than `long_query_time`."
    ),
    "deadlocks": Metric("sixfold_mysql_deadlocks_total", "counter", "Deadlocks between transactions."),
    "suspended_events": Metric(
        "sixfold_mysql_suspended_events", "gauge", "Scheduled events whose status was lost in a failover or restore."
    ),
}
METRICS = (UP, PRIMARY, LAG, *_ACTIVITY.values(), DIFFERENT_SETTINGS)


async def collect_samples(process: Process) -> Sequence[Sample]:
    """Returns the metrics of all servers of all databases."""
    samples: list[Sample] = []
    for database in (await topics.load_definitions(process.require_bus(), process.registry)).values():
        for report in await client.load_server_reports(process, database):
            samples += _to_samples(database.name, report)
    return samples


def _to_samples(database: str, report: DatabaseServerReported) -> Iterator[Sample]:
    labels = {"database": database, "server": report.server}
    yield Sample(UP.name, labels, report.role in (election.PRIMARY, election.REPLICA))
    yield Sample(PRIMARY.name, labels, report.role == election.PRIMARY)
    if report.role == election.REPLICA:
        yield Sample(LAG.name, labels, report.lag_ms / 1000)
    if report.activity:
        for field, metric in _ACTIVITY.items():
            yield Sample(metric.name, labels, getattr(report.activity, field))
        yield Sample(DIFFERENT_SETTINGS.name, labels, len(report.activity.different_settings))
