"""Causes the faults under writes from each zone, and measures their effects."""

from __future__ import annotations

import shutil
import time

import msgspec
from tests.support.waiting import eventually_sync
from tests.support.zones import HOME, Machine, Zones

from bench.zones.clients import Login, Writer
from bench.zones.cloud import Cloud, Developer, Service, is_backup_current
from bench.zones.installation import DATABASE, Installation, fetch_status
from sixfold.files import system_file
from sixfold_functions.mysql import election
from sixfold_functions.mysql.client import DatabaseStatus

CUT_S = 40.0
"""Minimum duration of a partition. It exceeds the time for which a cut-off zone may answer as the primary."""
QUIET_S = 10.0
"""Time without a fault before each fault."""
DEADLINE_S = 300.0
COMMITS_MIN = 30
"""A writer has recovered after this number of commits."""
DESTROYED_NODE = "b1"


class Outage(msgspec.Struct, kw_only=True):
    """The measurements of one loss of a zone. bench/README.md describes them."""

    fault: str
    zone: str
    had_primary: bool
    has_failed_over: bool = False
    pause_s: float = 0.0
    stale_primary_s: float = 0.0
    status_s: float = 0.0
    return_s: float = 0.0
    return_pause_s: float = 0.0
    data_key_pause_s: float = 0.0
    first_data_key_s: float = 0.0
    push_pause_s: float = 0.0
    promote_s: float = 0.0
    takeover_s: float = 0.0
    takeover_pause_s: float = 0.0
    interrupted_deployment: str = ""


def log(message: str) -> None:
    print(time.strftime("%H:%M:%S"), message, flush=True)


class Trial:
    """One database with its writers, and the clients of the small cloud."""

    def __init__(self, zones: Zones, login: Login, cloud: Cloud, developer: Developer) -> None:
        self._cloud = cloud
        self._developer = developer
        self._service = cloud.start_service()
        self.writers = {zone.name: Writer(zone, login) for zone in zones}
        self.failovers_without_fault = 0
        """The periods between two faults in which the primary changed. The return of a zone is no fault."""
        self._zones = zones
        self._login = login
        self._epoch = _get_epoch(self._wait_until_healthy())

    def cut_off(self, name: str, *, successor: str = "") -> Outage:
        """Cuts a zone off, and lets it return. With `successor`, that zone takes the home zone's role over meanwhile."""
        status = self.run_without_fault()
        if successor:
            self._cloud.wait_until_installed(self._cloud.push_version())
        outage = Outage(fault="cut", zone=name, had_primary=status.primary == name)
        log(f"cutting off zone {name}")
        self._zones.cut(name)
        cut_s = time.monotonic()
        new_service = self._cloud.start_service()
        while time.monotonic() - cut_s < CUT_S:
            if self._login.is_primary(self._zones[name]):
                outage.stale_primary_s = time.monotonic() - cut_s
            time.sleep(0.5)
        self._measure_loss(outage, cut_s, new_service)
        if successor:
            self._take_over(outage, self._zones[successor])

        log(f"zone {name} returns")
        self._zones.heal(name)
        self._measure_return(outage, cut_s)
        return outage

    def replace_home(self, installation: Installation) -> Outage:
        """Destroys the home zone with the primary, and then a copy in zone b, which takes over. Replaces the zone."""
        if self.run_without_fault().primary != HOME:
            self._zones[HOME].sixfold("mysql", "promote", DATABASE, "--server", HOME)
        status = self._wait_until_healthy()
        self._epoch = _get_epoch(status)
        _wait_for_commits(list(self.writers.values()))
        outage = Outage(fault="destroyed", zone=HOME, had_primary=status.primary == HOME)
        self._cloud.wait_until_installed(self._cloud.push_version())
        log(f"destroying zone {HOME} during a deployment")
        destroyed_s = time.monotonic()
        self._zones.destroy(HOME)
        new_service = self._cloud.start_service()
        self.writers[HOME].stop()
        self._measure_loss(outage, destroyed_s, new_service)
        self._take_over(outage, self._zones["b"])

        log(f"destroying copy {DESTROYED_NODE}, and replacing zone {HOME}")
        _destroy_copy(self._zones["b"], DESTROYED_NODE)
        installation.replace(HOME, "b")
        self.writers[HOME].start()
        self._measure_return(outage, destroyed_s)
        return outage

    def _take_over(self, outage: Outage, successor: Machine) -> None:
        log(f"zone {successor.name} takes over")
        started_s = time.monotonic()
        successor.sixfold("zones", "promote")
        outage.promote_s = time.monotonic() - started_s
        self._cloud.home = successor
        statuses = self._cloud.deploy()
        outage.takeover_s = time.monotonic() - started_s
        outage.interrupted_deployment = statuses[1]
        self._cloud.revoke_key(f"user-{successor.name}")
        eventually_sync(lambda: is_backup_current(successor), "the backup is current", DEADLINE_S, every_s=2)
        outage.takeover_pause_s = max(writer.measure_pause_s(started_s) for writer in self._list_survivors(outage))
        log(f"a push was deployed after {outage.takeover_s:.1f} s")

    def run_without_fault(self) -> DatabaseStatus:
        """Lets all writers commit for a while, and checks that the primary is the same as after the last fault."""
        _wait_for_commits(list(self.writers.values()))
        time.sleep(QUIET_S)
        status = self._wait_until_healthy()
        self.failovers_without_fault += _get_epoch(status) != self._epoch
        self._epoch = _get_epoch(status)
        return status

    def compare_rows(self) -> dict[str, int]:
        """Reads all rows from each server. Stop the writers first."""

        def have_applied_log() -> bool:
            return len({server.gtid for server in self._wait_until_healthy().servers}) == 1

        eventually_sync(have_applied_log, "all servers have the same position", DEADLINE_S)
        status = self._wait_until_healthy()
        rows = {}
        for server in status.servers:
            zone = self._zones[server.server]
            rows[zone.name] = set(self._login.query(zone, f"{server.host}:{server.port}", "SELECT * FROM orders"))
        acknowledged = {row for writer in self.writers.values() for row in writer.acknowledged}
        return {
            "acknowledged": len(acknowledged),
            "lost": len(acknowledged - rows[status.primary]),
            "servers_differ": sum(server_rows != rows[status.primary] for server_rows in rows.values()),
        }

    def _list_survivors(self, outage: Outage) -> list[Writer]:
        return [writer for name, writer in self.writers.items() if name != outage.zone]

    def _measure_loss(self, outage: Outage, lost_s: float, new_service: Service) -> None:
        survivors = self._list_survivors(outage)
        _wait_for_commits(survivors)
        started_s = time.monotonic()
        status = fetch_status(survivors[0].zone)
        outage.status_s = time.monotonic() - started_s
        outage.pause_s = max(writer.measure_pause_s(lost_s) for writer in survivors)
        outage.first_data_key_s = new_service.measure_pause_s(new_service.started_s)
        new_service.process.kill()
        outage.has_failed_over = _get_epoch(status) != self._epoch
        self._epoch = _get_epoch(status)
        log(f"commits paused for {outage.pause_s:.1f} s; server {status.primary} is the primary")

    def _measure_return(self, outage: Outage, lost_s: float) -> None:
        returned_s = time.monotonic()
        self._wait_until_healthy()
        outage.return_s = time.monotonic() - returned_s
        outage.return_pause_s = max(writer.measure_pause_s(returned_s) for writer in self._list_survivors(outage))
        outage.data_key_pause_s = self._service.measure_pause_s(lost_s)
        outage.push_pause_s = self._developer.measure_pause_s(lost_s)
        log(f"all servers and copies are back: {outage}")

    def _wait_until_healthy(self) -> DatabaseStatus:
        def fetch_if_healthy() -> DatabaseStatus | None:
            status = fetch_status(self._zones["c"])
            roles = sorted(server.role for server in status.servers)
            has_servers = roles == [election.PRIMARY, election.REPLICA, election.REPLICA]
            return (
                status
                if has_servers and all(node.state in ("up", "catching up") for node in status.volume.nodes)
                else None
            )

        status = eventually_sync(fetch_if_healthy, "a primary, two replicas and six copies", DEADLINE_S, every_s=2)
        assert status is not None
        return status


def _get_epoch(status: DatabaseStatus) -> int:
    return max(server.epoch for server in status.servers)


def _wait_for_commits(writers: list[Writer]) -> None:
    since_s = time.monotonic()

    def have_committed() -> bool:
        return all(len(writer.list_commit_times_s(since_s)) >= COMMITS_MIN for writer in writers)

    eventually_sync(have_committed, "the writers commit", DEADLINE_S)


def _destroy_copy(zone: Machine, node: str) -> None:
    """Deletes the files of a storage node, and kills it. Its supervisor starts it again."""
    system = system_file.read(zone.data_dir)
    assert system is not None
    pid = system.processes[f"mysql.storage.{DATABASE}.{node}"]
    zone.run("sh", "-c", f"kill -STOP {pid}")
    shutil.rmtree(zone.data_dir / "volume" / f"mysql-{DATABASE}" / node)
    zone.run("sh", "-c", f"kill -KILL {pid}")
