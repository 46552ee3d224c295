"""The changes of the catalog that users request. Each is safe to repeat.

On one machine, the process of the user applies them. On Kubernetes, only the controller writes the catalog. So a request
is a record in `TOPIC`, whose ACLs say who may release, and the controller's reply follows it there.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib.metadata
import uuid
from collections.abc import Awaitable, Callable
from typing import Literal

import msgspec
import structlog
from msgspec.structs import replace

from sixfold import errors
from sixfold.bus import reader
from sixfold.bus.base import NewRecord, TopicPartition, TopicSpec
from sixfold.concurrency.waits import Wait
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events.types.serverless import ReleaseRequested
from sixfold_functions.serverless import changes
from sixfold_functions.serverless.catalog import APPLICATIONS, RELEASES, STORE, Catalog, find_controller
from sixfold_functions.serverless.model import Controller, Release, ReleaseState
from sixfold_functions.serverless.requests import latest
from sixfold_functions.serverless.requests import plan as plans
from sixfold_functions.serverless.requests.plan import ConflictError, Plan
from sixfold_functions.shared.catalog import Change

TOPIC = TopicSpec(name="serverless.requests", partitions=1)
PARTITION = TopicPartition(TOPIC.name, 0)
LIFETIME_S = 50.0
"""The controller rejects an older request, because its user no longer waits."""
REPLY_TIMEOUT_S = 60.0


class Start(msgspec.Struct, frozen=True, tag=True):
    """Starts a release or a rollback."""

    plan: Plan


class Decide(msgspec.Struct, frozen=True, tag=True):
    """Ends a canary early, or undoes an open release."""

    release_id: str
    decision: Literal["promote", "abort"]
    reason: str = ""


class Close(msgspec.Struct, frozen=True, tag=True):
    """Ends a release whose run was terminated."""

    release_id: str
    reason: str


class Delete(msgspec.Struct, frozen=True, tag=True):
    """Deletes an application."""

    application: str
    application_id: str


Request = Start | Decide | Close | Delete


class Call(msgspec.Struct, frozen=True, tag=True):
    """A request to the controller."""

    id: str
    request: Request


class Reply(msgspec.Struct, frozen=True, tag=True):
    """The controller's reply to the `Call` with this id."""

    id: str
    error: str = ""
    is_conflict: bool = False
    sixfold_version: str = ""


class NoReplyError(errors.SixfoldError):
    """The controller has not replied."""


async def _accept() -> None:
    pass


async def submit(process: Process, request: Request, on_accept: Callable[[], Awaitable[None]] = _accept) -> None:
    """Returns when the catalog shows the result of `request`. Raises UsageError, NoReplyError and BusError.

    `on_accept` is awaited before anything changes, and may reject the request.
    """
    if controller := await find_controller(process):
        await on_accept()
        await _call(process, controller, request)
    else:
        await apply(process, request, on_accept)


async def apply(process: Process, request: Request, on_accept: Callable[[], Awaitable[None]] = _accept) -> None:
    """As `submit`, in a process that may write the catalog."""
    if isinstance(request, Start) and not request.plan.release.is_rollback:
        request = Start(replace(request.plan, ends_digest=await latest.store_ends(process, request.plan.candidate)))
    async with STORE.lock(process) as catalog:
        updates = list_changes(catalog, request, clocks.now_ms(process.clock))
        if not updates:
            return
        await on_accept()
        if isinstance(request, Start):  # first: after a crash, the workflow stores the release
            event = ReleaseRequested(
                release_id=request.plan.release.id, plan=msgspec.json.encode(request.plan).decode()
            )
            publisher = Publisher(process.require_bus(), source="/serverless", clock=process.clock)
            await publisher.publish(event, event_id=event.release_id)  # so that a repetition is a copy
        await STORE.write(process, *updates)


def list_changes(catalog: Catalog, request: Request, now_ms: int) -> list[Change]:
    """Returns the changes for `request`; none if it has been applied, or comes too late. Raises UsageError."""
    if isinstance(request, Start):
        release = request.plan.release
        if release.id in catalog[RELEASES]:
            return []
        plans.require_current(catalog, request.plan)
        return [RELEASES.put(release.id, release)]
    if isinstance(request, Delete):
        application = catalog[APPLICATIONS].get(request.application)
        if application is None or application.id != request.application_id:
            return []
        plans.require_no_open_release(catalog, application.name)
        return changes.delete_application(catalog, application.name)
    release = get_release(catalog, request.release_id)
    changed = _change_release(release, request, now_ms)
    return [] if changed == release else [RELEASES.put(release.id, changed)]


def _change_release(release: Release, request: Decide | Close, now_ms: int) -> Release:
    if isinstance(request, Decide) and request.decision == "promote":
        if release.decision != "promote" and not is_promotable(release):
            raise no_canary_error(release.application)
        return replace(release, decision="promote")
    if release.finished_at_ms is not None:
        return release
    if isinstance(request, Close):
        return replace(release, state=ReleaseState.REJECTED, reason=request.reason, finished_at_ms=now_ms)
    if release.decision == "abort" or release.reason:
        return release
    return replace(release, decision="abort", reason=request.reason)


def is_promotable(release: Release) -> bool:
    return release.state is ReleaseState.CANARY and release.decision != "abort"


def no_canary_error(application: str) -> errors.UsageError:
    return errors.UsageError(
        f"expected a running canary of {application}, found none; see `sixfold releases show {application}`"
    )


def get_release(catalog: Catalog, release_id: str) -> Release:
    """Raises UnknownNameError."""
    if release_id not in catalog[RELEASES]:
        raise errors.UnknownNameError(f"there is no release {release_id[:100]}; its application may have been deleted")
    return catalog[RELEASES][release_id]


async def _call(process: Process, controller: Controller, request: Request) -> None:
    call = Call(uuid.uuid4().hex, request)
    record = NewRecord(TOPIC.name, msgspec.json.encode(call), timestamp_ms=clocks.now_ms(process.clock))
    [position] = await process.require_bus().publish([record])
    try:
        with Wait(f"waiting for the controller in the namespace {controller.namespace}"):
            async with asyncio.timeout(REPLY_TIMEOUT_S):
                reply = await _wait_for_reply(process, call.id, position.offset)
    except asyncio.CancelledError:
        structlog.get_logger().warning(
            f"the controller may still carry out the request within {LIFETIME_S:g} s; see `sixfold releases list`",
            action="request.pending",
        )
        raise
    except TimeoutError:
        raise NoReplyError(
            f"the controller has not replied within {REPLY_TIMEOUT_S:g} s, and will not carry out the request later; "
            f"see `kubectl logs --namespace {controller.namespace} deployment/sixfold-controller`"
        ) from None
    own_version = importlib.metadata.version("sixfold")
    if reply.sixfold_version not in ("", own_version):
        structlog.get_logger().warning(
            f"the controller has Sixfold {reply.sixfold_version}, and this command has {own_version}; the older "
            "one ignores settings that it does not know, so use the same version for both",
            action="controller.other_version",
        )
    if reply.error:
        raise (ConflictError if reply.is_conflict else errors.UsageError)(reply.error)


async def _wait_for_reply(process: Process, call_id: str, offset: int) -> Reply:
    async with process.require_bus().assign([PARTITION]) as consumer:
        await consumer.seek(PARTITION, offset)
        async for records in reader.follow(consumer):
            for record in records:
                with contextlib.suppress(msgspec.DecodeError):  # a call
                    reply = msgspec.json.decode(record.value or b"", type=Reply)
                    if reply.id == call_id:
                        return reply
    raise AssertionError("`follow` does not end")
