"""`Checks`: imports an application, and has one method for each check."""

from __future__ import annotations

import os
from collections.abc import Sequence

from sixfold import encryption, errors, topics, user_code
from sixfold.bus.acls import Acl
from sixfold.bus.base import TopicSpec
from sixfold.declaration import key_by, topic_patterns
from sixfold.declaration.functions import AnyFunction, DuplicateFunctionError
from sixfold.declaration.topology import Topology
from sixfold.invocation.resources import open_resources
from sixfold.machine import extras
from sixfold.process import Process
from sixfold.state.copartitioning import Copartitioning
from sixfold.topics import checks as topic_checks
from sixfold.worker.control import settings, start_offsets, topic_monitor
from sixfold.workflows import check as workflow_check
from sixfold.workflows.functions import WorkflowFunction
from sixfold_events.records.type_registry import TypeRegistry
from sixfold_functions.serverless.model import Declaration
from sixfold_functions.serverless.sandboxed import stored_functions
from sixfold_functions.serverless.sandboxed.checks import continuity, events, tables
from sixfold_functions.serverless.sandboxed.checks.positions import add_position, locate_function
from sixfold_functions.serverless.sandboxed.checks.protocol import FunctionInfo, Manifest, Report, Request


class Checks:
    """The checks of one application. Creating it imports the code."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self._functions = key_by.expand(user_code.load_functions(request.entry_point))
        for function in self._functions:
            if sum(other.name == function.name for other in self._functions) > 1:
                problem = f"two functions are named {function.name}; rename one with name="
                raise DuplicateFunctionError(add_position(problem, locate_function(function)))
        self.topology = Topology(self._functions)
        self.registry = TypeRegistry(cls for function in self._functions for cls in function.event_classes)
        self._consumers = [function for function in self._functions if function.topics or function.topic_patterns]
        self._owners = {item.workflow.name: item for item in self._functions if isinstance(item, WorkflowFunction)}
        self._usages = events.list_usages(self._functions)
        self._manifest = Manifest(
            events=tuple(usage.event for usage in self._usages),
            tables=tables.describe(self._functions),
            workflows=tuple(self._owners),
            functions=continuity.describe(self._consumers),
            stored_types=events.describe_types(self._functions, user_code.load_client_events(request.entry_point)),
            stored_functions=stored_functions.describe(self._consumers),
        )

    def check_code(self) -> Report:
        if not self._consumers:
            raise errors.UsageError(
                f"{self._request.entry_point}: contains no function that consumes events; decorate one with "
                "@function(on=…)"
            )
        classes = [cls for function in self._functions for cls in function.event_classes]
        if encryption.has_encrypted_fields(classes) and not extras.is_installed("services"):
            return Report(problems=("encrypted fields need the extra `services`",), needs_services=True)
        detail = _count(len(self._consumers), "function")
        if idle := [function.name for function in self._functions if function not in self._consumers]:
            detail += f"; not started, because they consume no events: {', '.join(idle)}"
        functions = tuple(map(_describe, self._consumers))
        return Report(detail=detail, functions=functions, acls=self._list_acls(), manifest=self._manifest)

    def _list_acls(self) -> tuple[Acl, ...]:
        """Returns what `sixfold generate acls` prints, except for what only Kafka needs, and the topics of clients."""
        key_topics = encryption.get_key_topics()
        acls = [
            Acl(use.resource, topic_patterns.to_glob(use.name), use.operations)
            for function in self._functions
            for use in topics.list_uses(function, self.topology, key_topics=key_topics)
            if use.operations and use.role != "changelog" and use.resource != "transactional-id"
            if use.resource == "topic" or function in self._consumers
        ]
        client_events = user_code.load_client_events(self._request.entry_point)  # the workers create their topics
        acls += [Acl("topic", cls.__event__.topic, topics.DESCRIBE) for cls in client_events]
        return tuple(dict.fromkeys(acls))

    async def check_resources(self, process: Process) -> Report:
        async with open_resources(process, self._consumers, settings.read_settings(os.environ).open_s):
            openers = {opener for function in self._consumers for opener in function.resources}
        return Report(detail=_count(len(openers), "resource"))

    async def check_schemas(self, process: Process) -> Report:
        problems = await events.find_problems(process, self._usages, self._request)
        problems += tables.find_problems(self._consumers, self._manifest, self._request.live)
        detail = f"{_count(len(self._usages), 'event type')}, {_count(len(self._manifest.tables), 'typed table')}"
        return Report(problems=tuple(problems), detail=detail)

    async def check_topics(self, process: Process) -> Report:
        bus = process.require_bus()
        existing: dict[str, TopicSpec] = {}
        for function in self._consumers:
            await bus.count_partitions(topics.list_topic_names(topics.list_uses(function)))  # fails without access
            existing |= await topic_monitor.fetch_used_topics(bus, function)
        required = topics.collect_required_topics(self._consumers, {}, existing)
        problems = [
            f"the topic {name} has {existing[name].partitions} partitions, but its event class declares "
            f"{spec.partitions}; change the declaration, or see `sixfold --app APP topics apply --dry-run`"
            for name, spec in required.items()
            if name in existing and spec.partitions != existing[name].partitions
        ]
        specs = {**required, **existing}
        for function in self._consumers:
            try:
                topic_checks.check_settings(function, self.topology, {}, existing)
                await Copartitioning(function, bus, function.resolve_sources(specs)).start(specs, creates_tables=False)
            except errors.DeclarationError as error:
                problems.append(add_position(str(error), locate_function(function)))
            truncated = await topic_checks.find_truncated(bus, function, self.topology, existing)
            problems += [f"{problem.description}; {problem.fix}" for problem in truncated if not problem.is_warning]
        return Report(problems=tuple(problems), detail=_count(len(required), "topic"))

    async def check_functions(self, process: Process) -> Report:
        return await continuity.check(process, self._consumers, self._manifest, self._request.live)

    async def check_workflows(self, process: Process) -> Report:
        workflows = [owner.workflow for owner in self._owners.values()]
        expected = self._request.live.workflows
        results = await workflow_check.check_runs(process.require_bus(), process.clock, workflows, expected=expected)
        problems = [problem for result in results for problem in self._list_problems(result)]
        detail = _count(sum(result.open_runs for result in results), "open run")
        if stuck_count := sum(run.is_stuck for result in results for run in result.problems):
            detail += f", of which {stuck_count} stay stuck"
        return Report(problems=tuple(problems), detail=detail)

    def _list_problems(self, result: workflow_check.WorkflowCheck) -> Sequence[str]:
        name = result.workflow
        if result.is_missing and result.open_runs:
            advice = f"keep it until they end, or cancel them (`sixfold workflows list {name}`)"
            return [
                f"the new code lacks the workflow {name}, which has {_count(result.open_runs, 'open run')}; {advice}"
            ]
        # A run that is already stuck must not keep out the release that fixes something else.
        return [
            add_position(
                f"the run {run.run_id!r} of {name} would be stuck: {run.reason}", locate_function(self._owners[name])
            )
            for run in result.problems
            if not run.is_stuck
        ]


def _describe(function: AnyFunction) -> FunctionInfo:
    steps = function.workflow.steps.values() if isinstance(function, WorkflowFunction) and function.is_owner else ()
    timeout_s = max([function.timeout_s, *(step.timeout_s for step in steps)])
    declaration = Declaration(
        name=function.name,
        topics=function.sources,
        workers_min=function.workers.min,
        workers_max=function.workers.max,
        dead_letter_topic=function.dead_letter_topic,
        summary=function.summary[:500],
        timeout_s=min(timeout_s, settings.HANDOVER_MAX_S),
        latest_topics=tuple(map(topic_patterns.to_glob, start_offsets.list_patterns(function))),
    )
    return FunctionInfo(declaration=declaration, position=locate_function(function))


def _count(number: int, noun: str) -> str:
    return f"{number or 'no'} {noun}{'' if number == 1 else 's'}"
