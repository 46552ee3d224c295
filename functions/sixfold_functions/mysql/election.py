"""Decides which server of a database becomes the primary. Free of I/O and of clocks.

All servers report on one partition, so all see the reports in the same order, and the first claim wins. A server
measures time by counting its own reports as they come back from the bus. So it does not take another server for dead
when the bus is down, or when it is slow itself.

A wrong decision costs a failover, but no data: the volume lets only the last writer commit.
"""

from __future__ import annotations

from collections.abc import Sequence

from sixfold_events.types.mysql import DatabaseServerReported

STARTING, UNVERIFIED, REPLICA, PROMOTING, PRIMARY, STOPPED = (
    "starting",
    "unverified",
    "replica",
    "promoting",
    "primary",
    "stopped",
)
REPORT_MS = 250
"""Time between two reports of a server."""
LAG_MS_MAX = 1000
"""Replicas are ranked by their lag in steps of this size. So one with more lag is chosen only if all have more."""
PREFERENCE_REPORTS = 120
"""The target of a switch-over ranks first for this number of reports."""


class Election:
    """One database server's view of the election of the primary: the other servers' reports, and which server leads."""

    def __init__(self, name: str, servers: Sequence[str], failover_ms: int) -> None:
        self.name = name
        self.leader = ""
        """The server that is the primary or has the first claim; empty if there is none."""
        self.reports: dict[str, DatabaseServerReported] = {}
        """The last report of each server that is not silent."""
        self._timeout_reports = max(2, -(-failover_ms // REPORT_MS))
        self._now = 0
        self._last_seen = dict.fromkeys(servers, 0)
        self._vacant_since = 0
        self._preferred, self._preferred_until = "", 0

    def on_status(self, report: DatabaseServerReported) -> None:
        """Updates the known state of the servers, and which of them leads, from one server's status report."""
        self._now += report.server == self.name
        self._last_seen[report.server], self.reports[report.server] = self._now, report
        self._last_seen = {
            server: seen_at
            for server, seen_at in self._last_seen.items()
            if self._now - seen_at <= self._timeout_reports
        }
        self.reports = {
            server: server_report for server, server_report in self.reports.items() if server in self._last_seen
        }
        if (report.server, report.role) == (self._preferred, PRIMARY):
            self._preferred = ""
        leader = self.reports.get(self.leader)
        if leader is None or leader.role not in (PROMOTING, PRIMARY):
            leader = None
        if report.role in (PROMOTING, PRIMARY) and (leader is None or report.epoch > leader.epoch):
            leader = report
        if self.leader or leader is not None:
            self._vacant_since = self._now
        self.leader = leader.server if leader else ""

    def prefer(self, server: str) -> None:
        """Notes a request to make `server` the primary. For a limited time, it ranks first in the election."""
        self._preferred, self._preferred_until = server, self._now + PREFERENCE_REPORTS

    @property
    def preferred(self) -> str:
        """The replica to which the primary should hand over; empty if there is none."""
        report = self.reports.get(self._preferred)
        return self._preferred if report and report.role == REPLICA and self._now < self._preferred_until else ""

    def should_claim(self) -> bool:
        """Whether this server should now try to become the primary."""
        if (
            self.leader or self._last_seen.keys() != self.reports.keys()
        ):  # a server that has not reported yet may be the primary
            return False

        def rank(report: DatabaseServerReported) -> tuple[bool, bool, int, str]:
            return report.server != self.preferred, report.role != REPLICA, report.lag_ms // LAG_MS_MAX, report.server

        ranked = sorted(
            (server_report for server_report in self.reports.values() if server_report.role in (REPLICA, UNVERIFIED)),
            key=rank,
        )
        names = [server_report.server for server_report in ranked]
        return self.name in names and self._now - self._vacant_since >= names.index(self.name) * self._timeout_reports
