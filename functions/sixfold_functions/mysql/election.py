"""Decides which server of a database becomes the primary. Free of I/O and of clocks.

All servers report on one partition, so all see the reports in the same order, and the first claim wins. A server
measures time by counting its own reports as they come back from the bus. So it does not take another server for dead
when the bus is down, or when it is slow itself.

A wrong decision costs a failover, but no data: the volume lets only the last writer commit.
"""

from __future__ import annotations

from collections.abc import Sequence

from sixfold_events.types.mysql import DatabaseServerReported

STARTING = "starting"
UNVERIFIED = "unverified"
REPLICA = "replica"
PROMOTING = "promoting"
PRIMARY = "primary"
STOPPED = "stopped"
RUNNING_ROLES = (UNVERIFIED, REPLICA, PROMOTING, PRIMARY)
"""The roles in which a server's MariaDB runs."""
VERIFIED = "verified"
PENDING = "pending"
DIFFERENT = "different"
"""Verdicts: a server equals the primary, has applied DDL that is not compared yet, or differs."""
REPORT_MS = 250
"""Time between two reports of a server."""
ISOLATION_S = 30.0
"""After this time without reports, a machine may be cut off, and stops answering as the primary. It is longer than
Kafka needs to replace a lost broker."""
LAG_MS_MAX = 1000
"""Replicas are ranked by their lag in steps of this size. So one with more lag is chosen only if all have more."""
SWITCHOVER_LAG_MS_MAX = 300
"""The primary keeps serving while the target of a switch-over has more lag."""
PREFERENCE_REPORTS = 120
"""The target of a switch-over ranks first for this number of reports."""
PENDING_WAIT_MS = 30_000
"""A server with the verdict `pending` waits this long without a primary for a server that is known to be right."""
RECOVERY_WAIT_MS = 600_000
"""The same while another server is starting. It may be the former primary, which recovers its files."""


def _is_candidate(report: DatabaseServerReported) -> bool:
    return report.role in (REPLICA, UNVERIFIED) and not report.disk_problem and report.verdict != DIFFERENT


class Election:
    """One database server's view of the election of the primary: the other servers' reports, and which server leads."""

    def __init__(self, name: str, servers: Sequence[str], failover_ms: int) -> None:
        self.name = name
        self.leader = ""
        """The server that is the primary or has the first claim; empty if there is none."""
        self.reports: dict[str, DatabaseServerReported] = {}
        """The last report of each server that is not silent."""
        self.timeout_reports = max(2, -(-failover_ms // REPORT_MS))
        """A server has failed if it is silent for this number of reports."""
        self._servers = frozenset(servers)
        self._now = 0
        self._last_seen = dict.fromkeys(servers, 0)
        self._claimants: list[str] = []
        """The servers that claim the role or have it, in the order of their claims."""
        self._vacant_since = 0
        self._unclaimed_since = 0
        """Since then, a server that is known to be right could have claimed the role."""
        self._preferred = ""
        self._preferred_until = 0

    def on_status(self, report: DatabaseServerReported) -> None:
        """Updates the known state of the servers, and which of them leads, from one server's status report."""
        self._now += report.server == self.name
        self._last_seen[report.server] = self._now
        self.reports[report.server] = report
        self._last_seen = {
            server: seen_at
            for server, seen_at in self._last_seen.items()
            if self._now - seen_at <= self.timeout_reports
        }
        self.reports = {
            server: server_report for server, server_report in self.reports.items() if server in self._last_seen
        }
        if (report.server, report.role) == (self._preferred, PRIMARY):
            self._preferred = ""
        self._claimants = [
            server
            for server in dict.fromkeys([*self._claimants, report.server])
            if server in self.reports and self.reports[server].role in (PROMOTING, PRIMARY)
        ]
        if self.leader or self._claimants:
            self._vacant_since = self._now
        has_verified = any(_is_candidate(other) and other.verdict != PENDING for other in self.reports.values())
        if self.leader or self._claimants or not has_verified:
            self._unclaimed_since = self._now
        self.leader = max(self._claimants, key=lambda server: self.reports[server].epoch, default="")

    def prefer(self, server: str) -> None:
        """Notes a request to make `server` the primary. For a limited time, it ranks first in the election."""
        self._preferred = server
        self._preferred_until = self._now + PREFERENCE_REPORTS

    @property
    def requested(self) -> str:
        """The server that a user wants as the primary; empty if there is none."""
        return self._preferred if self._now < self._preferred_until else ""

    @property
    def healthy_replicas(self) -> dict[str, DatabaseServerReported]:
        """The replicas whose disks work, by name."""
        return {
            server: report
            for server, report in self.reports.items()
            if report.role == REPLICA and not report.disk_problem
        }

    @property
    def close_replicas(self) -> dict[str, DatabaseServerReported]:
        """The other healthy replicas that have little lag, by name."""
        return {
            server: report
            for server, report in self.healthy_replicas.items()
            if server != self.name and report.lag_ms < LAG_MS_MAX
        }

    def list_current_replicas(self, gtid: str) -> list[str]:
        """Returns the other healthy replicas that are verified, and whose last transaction is `gtid`."""
        replicas = self.close_replicas.items()
        return [server for server, report in replicas if (report.gtid, report.verdict) == (gtid, VERIFIED)]

    @property
    def preferred(self) -> str:
        """The requested replica, if it is verified, and close enough for the primary to hand over; otherwise empty."""
        report = self.healthy_replicas.get(self.requested)
        is_ready = report and report.verdict != PENDING and report.lag_ms <= SWITCHOVER_LAG_MS_MAX
        return self.requested if is_ready else ""

    def _may_promote_pending(self) -> bool:
        """Whether a server that may differ from the former primary is the best that can be had."""
        reports = self.reports.values()
        if self._servers <= self.reports.keys() and all(
            report.verdict == PENDING and report.role in (REPLICA, UNVERIFIED) for report in reports
        ):
            return True
        is_recovering = any(
            report.role == STARTING and not (report.needs_primary or report.disk_problem) for report in reports
        )
        return (self._now - self._vacant_since) * REPORT_MS >= (RECOVERY_WAIT_MS if is_recovering else PENDING_WAIT_MS)

    def should_claim(self) -> bool:
        """Whether this server should now try to become the primary."""
        if (
            self.leader or self._last_seen.keys() != self.reports.keys()
        ):  # a server that has not reported yet may be the primary
            return False

        def rank(report: DatabaseServerReported) -> tuple[bool, bool, int, str]:
            return report.server != self.preferred, report.role != REPLICA, report.lag_ms // LAG_MS_MAX, report.server

        candidates = sorted(filter(_is_candidate, self.reports.values()), key=rank)
        names = [report.server for report in candidates if report.verdict != PENDING]
        is_unclaimed = (self._now - self._unclaimed_since) * REPORT_MS >= PENDING_WAIT_MS  # they may get no reports
        if self.name not in names and (not names or is_unclaimed) and self._may_promote_pending():
            names = [report.server for report in candidates]
        return self.name in names and self._now - self._vacant_since >= names.index(self.name) * self.timeout_reports
