"""The two functions of a workflow: the router `NAME.route` fills the inbox, and the owner `NAME` applies it to the runs.

Both are exactly-once. So a run's rows, timers and emitted events are stored together, or not at all.
"""

from __future__ import annotations

import dataclasses
import functools
import sys
from typing import TYPE_CHECKING, Any

from sixfold import errors
from sixfold.bus.base import EARLIEST
from sixfold.declaration.functions import AnyFunction, Function, Retry
from sixfold.workflows import inbox, store
from sixfold.workflows.declaration import AnyWorkflow
from sixfold_events import Event
from sixfold_events.records import cloudevents

if TYPE_CHECKING:
    from sixfold.invocation.context import Context


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class WorkflowFunction(Function[Any, Any]):
    """The router or the owner of a workflow."""

    workflow: AnyWorkflow
    has_small_buffers: bool = True

    @property
    def is_owner(self) -> bool:
        """Whether this is the owner, and not the router."""
        return self.name == self.workflow.name

    @property
    def module(self) -> str:
        return self.workflow.body.__module__

    @property
    def skips_duplicates(self) -> bool:
        """A run itself recognizes a start or a signal that arrives twice."""
        return False

    @property
    def calls_user_code(self) -> bool:
        return self.is_owner

    @property
    def has_plain_code(self) -> bool:
        return self.workflow.has_plain_steps

    @property
    def filtered_classes(self) -> tuple[type[Event], ...]:
        return (self.workflow.on,)

    @property
    def guarded_topics(self) -> tuple[str, ...]:
        if self.is_owner or self.workflow.start:
            return ()
        return tuple(dict.fromkeys(cls.__event__.topic for cls in (self.workflow.on, *self.workflow.signal_with_start)))

    @property
    def earliest_topics(self) -> tuple[str, ...]:
        """A parent would wait forever for the end of a child that its router has skipped."""
        return () if self.is_owner else tuple(child.name + inbox.STATUS_SUFFIX for child in self.workflow.children)


def list_functions(workflow: AnyWorkflow) -> list[AnyFunction]:
    """Returns the functions of a workflow and of all its children, without duplicates."""
    of_children = (function for child in workflow.children for function in list_functions(child))
    return list(dict.fromkeys([*build_functions(workflow), *of_children]))


@functools.lru_cache(maxsize=1024)
def build_functions(workflow: AnyWorkflow) -> tuple[WorkflowFunction, WorkflowFunction]:
    """Returns the router and the owner of a workflow."""
    message_class = inbox.get_message_class(workflow.name)

    async def route(event: object, ctx: Context) -> None:
        if (message := _to_message(workflow, event, ctx.record.timestamp_ms)) is not None:
            original = cloudevents.parse_attributes(ctx.record.headers, value=ctx.record.value)
            ctx.emit(message, headers={inbox.SOURCE_HEADER: original.source} if original.id else None)

    async def reject_call(event: object, ctx: object) -> None:
        raise errors.PermanentError(
            f"{workflow.name} is a workflow, which cannot be invoked; publish a {workflow.on.__name__} to start a run, "
            "or test it with Harness"
        )

    signal_classes = (*workflow.signals, *(inbox.get_status_class(child.name) for child in workflow.children))
    router = WorkflowFunction(
        name=workflow.name + inbox.ROUTER_SUFFIX,
        workflow=workflow,
        handler=route,
        on=(workflow.on, *signal_classes),
        emits=(message_class,),
        start=workflow.start or EARLIEST,
        filter=workflow.filter,
        workers=workflow.workers,
        delivery="exactly-once",
        summary=f"Copies the events of the workflow {workflow.name} into its inbox.",
    )
    child_inboxes = (inbox.get_message_class(child.name) for child in workflow.children)
    owner = WorkflowFunction(
        name=workflow.name,
        workflow=workflow,
        handler=reject_call,
        extension=functools.partial(_create_owner, workflow),
        on=(message_class,),
        awaits=(dataclasses.replace(router, on=signal_classes),) if signal_classes else (),  # starts delay no timer
        emits=(*workflow.emits, message_class, inbox.get_status_class(workflow.name), *child_inboxes),
        workers=workflow.workers,
        tables=(store.TABLE,),
        shared_tables=(store.TABLE,),
        table_types={store.TABLE: bytes},
        timers=True,
        resources=tuple(dict.fromkeys(opener for step in workflow.steps.values() for opener in step.resources)),
        around=workflow.around,
        retry=Retry(attempts_max=sys.maxsize),  # a run would wait forever for a message that became a dead letter
        delivery="exactly-once",
        summary=workflow.summary,
    )
    return router, owner


def _create_owner(workflow: AnyWorkflow, parts: Any) -> object:
    from sixfold.workflows.inbox_consumer import Owner  # a client does not need the worker

    return Owner(workflow, parts)


def _to_message(workflow: AnyWorkflow, event: object, source_ms: int) -> inbox.Message | None:
    """Returns None for news about a run that is not the end of a child of `workflow`. Raises PermanentError."""
    message_class = inbox.get_message_class(workflow.name)
    if not isinstance(event, inbox.StatusChanged) or type(event) in workflow.by:
        cls = workflow.get_class(event)
        if cls is workflow.on and (problem := workflow.find_start_problem(event)):  # JSON that is no object
            raise errors.PermanentError(problem)
        return message_class(
            run_id=workflow.get_run_id(event),
            kind="start" if cls is workflow.on else "signal",
            name=cls.__event__.type,
            data=workflow.encode_event(event),
            source_ms=source_ms,
        )
    if event.parent is None or event.parent.workflow != workflow.name:
        return None
    if event.status == "stuck" or event.status == "replied":
        return None
    return message_class(
        run_id=event.parent.run_id,
        kind="child",
        name=event.__event__.type.removesuffix(inbox.STATUS_SUFFIX),
        history_id=event.parent.history_id,
        number=event.parent.number,
        ending="failed" if event.status == "rejected" else event.status,
        data=event.data,
        failure=event.failure,
        source_ms=source_ms,
    )
