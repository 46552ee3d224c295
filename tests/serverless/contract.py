"""What releases guarantee on each `Platform`. A test class inherits a contract, and has a fixture `app`."""

from __future__ import annotations

import socket

import pytest
from tests.serverless.applications import DEADLINE_S, EVENTS, POLL_S, Application, list_labels
from tests.support.waiting import eventually_sync

WORKFLOW = """
class Approved(Event, topic="{name}.approved", key="key", format="json"):
    key: str

async def read_label() -> str:
    return "{label}"

@workflow(name="{name}-order", on=Added, steps=[read_label], signals=[Approved], emits=[Counted], start="earliest")
async def order(added: Added, run: Run) -> None:
    first = await run.step(read_label)
    run.emit(Counted(key=added.key, sequence=1, total=0, label=first))
    await run.receive(Approved)
    second = await run.step(read_label)
    run.emit(Counted(key=added.key, sequence=2, total=0, label=first + " " + second))
"""
DATABASE = """
import asyncio

async def connect():
    _, writer = await asyncio.open_connection(*{address})
    yield writer
"""


class OutageContract:
    """The urgent release. On one machine, each run of CI checks it."""

    @pytest.mark.parametrize("fault", ["cannot start", "crashes"])
    def test_a_fix_passes_its_canary_although_the_live_version_is_broken(self, app: Application, fault: str) -> None:
        if fault == "crashes":
            source = app.format_source("old", "os._exit(3)").replace(
                "workers=", "retry=Retry(attempts_max=999), workers="
            )
            app.release("from sixfold import Retry" + source)
        else:
            with socket.create_server((app.host, 0)) as database:
                source = app.format_source("old", workers=(0, 1)).replace("workers=", "resources=connect, workers=")
                app.release(DATABASE.format(address=database.getsockname()) + source)
                app.wait_until_asleep()

        with app.under_load():
            eventually_sync(app.has_crashed, "the live version is broken", DEADLINE_S, every_s=POLL_S)
            released = app.release(app.format_source("new"), "--canary", "1s")
        [comparison] = released["comparisons"]
        assert (released["state"], comparison["stable"]["successes"]) == ("released", 0)
        assert app.probe() == list_labels("new")


class PlatformContract:
    """Each `probe` also checks that the totals in the table continue, and that no event is lost or out of order."""

    def test_only_a_new_version_that_passes_its_checks_replaces_the_workers(self, app: Application) -> None:
        first = app.release(app.format_source("old"))
        assert (first["state"], first["number"]) == ("released", 1)
        assert app.probe() == list_labels("old")
        workers = app.list_workers()
        aliases = app.describe()["aliases"]

        assert app.release(app.format_source("old"))["state"] == "unchanged"
        rejected = app.release("import a_missing_module", code=1)
        assert rejected["state"] == "rejected"
        assert "a_missing_module" in rejected["reason"]

        description = app.describe()
        assert (len(description["versions"]), description["aliases"]) == (1, aliases)
        assert app.probe() == list_labels("old")
        assert app.list_workers() == workers

    def test_a_canary_has_its_partition_until_it_is_promoted_and_a_rollback_undoes_that(self, app: Application) -> None:
        app.release(app.format_source("old"))
        assert app.probe() == list_labels("old")

        partition = app.start_canary(app.format_source("new"))
        assert app.probe() == list_labels("old", "new", partition)

        assert app.call("releases", "promote", app.name)["state"] == "released"
        assert app.probe() == list_labels("new")

        assert app.call("releases", "rollback", app.name)["number"] == 1
        assert app.probe() == list_labels("old")

    def test_the_old_version_handles_the_events_of_a_failed_canary_in_order(self, app: Application) -> None:
        app.release(app.format_source("old"))
        with app.under_load():
            failed = app.release(app.format_source("new", "raise PermanentError('a bug')"), "--canary", "1h", code=1)
        assert (failed["state"], failed["redriven"]) == ("rolled_back", 0)
        assert "a bug" in failed["reason"]
        assert app.probe() == list_labels("old")

    def test_an_open_run_of_a_workflow_continues_in_the_new_version(self, app: Application) -> None:
        app.release((EVENTS + WORKFLOW).format(name=app.name, label="old"))
        app.publish("added", "order-1", sequence=1)
        app.wait_for_results(1)

        app.release((EVENTS + WORKFLOW).format(name=app.name, label="new"))
        app.publish("approved", "order-1")
        assert [result.label for result in app.wait_for_results(2)] == ["old", "old new"]

    def test_an_idle_function_has_no_worker_until_an_event_wakes_it(self, app: Application) -> None:
        app.release(app.format_source("old", workers=(0, 1)))
        assert app.probe() == list_labels("old")
        app.wait_until_asleep()
        assert app.probe() == list_labels("old")

    def test_a_function_that_falls_behind_gets_another_worker_and_its_deletion_leaves_none(
        self, app: Application
    ) -> None:
        app.release(app.format_source("old", "await asyncio.sleep(0.5)", workers=(1, 2)))
        assert len(app.list_members()) == 1
        with app.under_load():
            eventually_sync(lambda: len(app.list_members()) == 2, "it has two workers", DEADLINE_S, every_s=POLL_S)
        assert app.read_labels() == list_labels("old")
        assert len(app.list_workers()) == 2

        app.delete()
        assert app.call("releases", "list") == []
        assert app.list_members() == []
