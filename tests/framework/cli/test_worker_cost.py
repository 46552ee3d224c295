"""What `sixfold run` imports and starts, and which of its functions let events wait for others."""

from __future__ import annotations

import json
import os
import signal
from unittest import mock

import pytest
from bench.workflows.load import list_descendants
from tests.framework.cli.commands import Sixfold, read_until, terminate
from tests.framework.sample_events import Bill, Order
from tests.support import naming

from sixfold import Context, Run, function, workflow
from sixfold.bus.embedded.consumer import BaseConsumer
from sixfold.capability import Capability, CapabilityError
from sixfold.catalog import Catalog, load_catalog
from sixfold.cli import run
from sixfold.testing import Harness
from sixfold.worker import lifecycle

APP = """
import json, os, signal, sys
from sixfold import Event, function

signal.signal(signal.SIGUSR1, lambda *_: print("modules", json.dumps(list(sys.modules)), flush=True))

class Asked(Event, topic="{name}", partitions=1):
    name: str

@function(on=Asked, name="{name}")
async def answer(event, ctx): ...
"""


async def handle(order: Order, ctx: Context) -> None:
    """Does nothing."""


@pytest.mark.slow
@pytest.mark.kafka
def test_one_function_has_no_fork_server_and_imports_no_services(
    sixfold: Sixfold, kafka_bootstrap: str, names: naming.Names
) -> None:
    unused = {
        "httpx",
        "prometheus_client",
        "cryptography",
        *(capability.handlers for capability in load_catalog().capabilities),
    }
    sixfold.app.write_text(APP.format(name=names("asked")))
    sixfold.may_fork = False
    process = sixfold.start("--bus", f"kafka://{kafka_bootstrap}", "run", str(sixfold.app))
    read_until(process, "waiting for events")
    pids = list_descendants(process.pid)
    assert len(pids) == 2
    for pid in pids:
        os.kill(pid, signal.SIGUSR1)
        modules = json.loads(read_until(process, "modules [").rpartition("modules ")[2])
        assert unused.intersection(modules) == set()
    terminate(process)


def test_a_narrowed_catalog_rejects_the_name_of_each_installed_function_and_service() -> None:
    installed = load_catalog()
    for name in (*installed.functions, *installed.services):
        with pytest.raises(CapabilityError, match="rename"):
            _ = load_catalog([function(on=Order, name=name)(handle)]).narrow_to().functions


def test_a_narrowed_catalog_keeps_the_handlers_of_plug_ins() -> None:
    plug_in = Capability(name="search", summary="Full-text search", handlers="search_handlers")
    assert Catalog([plug_in]).narrow_to().capabilities == (plug_in,)


async def test_replies_and_workflows_do_not_wait_for_further_events() -> None:
    @workflow(on=Order)
    async def ship(order: Order, run: Run) -> None:
        """Does nothing."""

    plain = function(on=Order, name="plain")(handle)
    replying = function(on=Order, name="replying", replies=Bill)(handle)
    with mock.patch.object(BaseConsumer, "pace_fetches", autospec=True) as pace_fetches:
        async with Harness(plain, replying, ship) as harness:
            await harness.until_idle()
    assert {call.args[0]._group for call in pace_fetches.call_args_list} == {"plain"}


@pytest.mark.parametrize("is_installed", [False, True])
async def test_installed_functions_do_not_wait_for_further_events(is_installed: bool) -> None:
    catalog = load_catalog(only=["kms"])
    selected = tuple(catalog.functions.values()) if is_installed else (function(on=Order)(handle),)
    with mock.patch.object(lifecycle, "run_functions") as run_functions:
        await run._run_worker(selected, catalog, mock.Mock(), mock.Mock(resources=mock.AsyncMock()), run_all=False)
    assert (run_functions.call_args.kwargs["settings"].fetch_interval_s == 0) == is_installed
