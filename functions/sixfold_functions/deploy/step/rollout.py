"""Decides which deployment of a group runs, which instance is next, and when to roll back.

One deployment of a group runs at a time; the others wait in a queue. A deployment follows the phases of its plan
(`plan.py`). In a phase, each instance gets its commands one after the other. A command is either a series of lifecycle
events for its agent, or one lifecycle event for the load balancer. An instance that joins the group gets the last good
revision.

`decide` is a pure function over the events of `deploy.events`. `model.py` has the state, and `handlers.py` executes the
effects.
"""

from __future__ import annotations

import itertools

from msgspec.structs import replace

from sixfold_events import Event
from sixfold_events.types.deploy import (
    AlarmCheckRequested,
    DeploymentAccepted,
    DeploymentPrepared,
    DeploymentSignalled,
    DeploymentSpec,
    DeploymentStepReported,
    DeploymentTargetChanged,
    DeploymentTimerFired,
    GroupMembershipChanged,
    Plan,
    PreparationRequested,
    Retirement,
    RetirementRequested,
    Step,
    TrafficChangeRequested,
    derive_deployment_id,
)
from sixfold_functions.deploy import model
from sixfold_functions.deploy import plan as plans
from sixfold_functions.deploy.model import AgentCommand, Deployment, Group, Limits, Target, Timer

GroupEvent = (
    DeploymentAccepted
    | DeploymentPrepared
    | DeploymentSignalled
    | DeploymentStepReported
    | DeploymentTimerFired
    | GroupMembershipChanged
)
Effect = Event | AgentCommand | Timer
_FAILURE_CHARS_MAX = 500


class _Decision:
    """Collects the results of one step of a rollout: the deployment group's new state, and the effects to carry out."""

    def __init__(self, group: Group, now_ms: int, limits: Limits) -> None:
        self.group = group
        self.now_ms = now_ms
        self.limits = limits
        self.effects: list[Effect] = []
        self._changed: dict[str, Deployment] = {}
        """Deployments whose new state must be published."""

    @property
    def running(self) -> Deployment:
        assert self.group.current is not None
        return self.group.current

    @property
    def plan(self) -> Plan:
        assert self.running.plan is not None
        return self.running.plan

    # Events.

    def on_accepted(self, event: DeploymentAccepted) -> None:
        if event.spec.deployment_id in self.group.recent_ids:
            return
        deployment = self._create_deployment(event.spec)
        if event.problem:
            self._finish(deployment, model.FAILED, "INVALID_REVISION", event.problem)
        elif len(self.group.queue) >= model.QUEUE_MAX:
            reason = f"{model.QUEUE_MAX} deployments already wait in this group; stop some, or try again later"
            self._finish(deployment, model.FAILED, "THROTTLED", reason)
        else:
            ahead = self.group.current
            reason = f"waits until {ahead.id} ends, because a group has one deployment at a time" if ahead else ""
            self._changed[deployment.id] = deployment = replace(deployment, reason=reason)
            self.group = replace(self.group, queue=(*self.group.queue, deployment))

    def on_prepared(self, event: DeploymentPrepared) -> None:
        if event.deployment_id in self.group.abandoned:
            self.group = replace(self.group, abandoned=_without(self.group.abandoned, event.deployment_id))
            if event.plan:
                self._retire(event.plan, event.plan.after_failure)
        elif self._is_running(event.deployment_id) and self.running.plan is None:
            if event.plan is None:
                status = model.STOPPED if event.error_code == "ALARM_ACTIVE" else model.FAILED
                self._end(status, event.error_code, event.problem)
                return
            self._set(spec=replace(self.running.spec, artifact=event.artifact), warnings=tuple(event.warnings))
            self._start(event.plan)

    def on_signalled(self, event: DeploymentSignalled) -> None:
        queued = next((deployment for deployment in self.group.queue if deployment.id == event.deployment_id), None)
        if queued and event.signal == "stop":
            self.group = replace(
                self.group, queue=tuple(deployment for deployment in self.group.queue if deployment is not queued)
            )
            self._finish(queued, model.STOPPED, "MANUAL_STOP", event.reason)
        if not self._is_running(event.deployment_id) or self.running.switches_back:
            return  # if a blue/green rollback stopped halfway, two revisions would share the traffic forever
        match event.signal, self.running.status:
            case "stop", _:
                rollback = "DEPLOYMENT_STOP_ON_REQUEST" if event.rollback is None else event.rollback
                self._abort(model.STOPPED, "MANUAL_STOP", event.reason, rollback=rollback)
            case "alarm", _:
                self._abort(model.STOPPED, "ALARM_ACTIVE", event.reason, rollback="DEPLOYMENT_STOP_ON_ALARM")
            case "warn", _:
                if added := [line for line in event.reason.splitlines() if line not in self.running.warnings]:
                    self._announce(warnings=(*self.running.warnings, *added))
            case "pause" | "resume", _:
                self._announce(paused=event.signal == "pause")
            case ("switch", model.READY) | ("finish", model.BAKING):
                self._announce(paused=False)
                self._advance_phase()

    def on_reported(self, event: DeploymentStepReported) -> None:
        instance = event.instance
        step = event.step
        target = self.running.targets.get(instance) if self._is_running(event.deployment_id) else None
        if target is None or event.command_id != self.running.get_command_id(instance):
            return  # late, repeated, or from another instance
        expected = self.running.current_phase.events[target.position]
        due_ms = self.now_ms + self.limits.agent_timeout_ms
        if step is None:
            self._put(instance, replace(target, due_ms=max(target.due_ms, due_ms)))
            if event.waits_for:
                self._emit_target_changed(instance, message=f"waits until {event.waits_for} has ended on this instance")
        elif step.status == model.FAILED:
            self._fail_step(instance, replace(step, lifecycle_event=expected))
        elif step.lifecycle_event != expected or (step.status == model.IN_PROGRESS and target.started):
            return  # a repeated report, which must not extend the deadline, or one that leaves out a lifecycle event
        elif step.status == model.IN_PROGRESS:
            limit_ms = self.now_ms + max(0, min(event.budget_ms, self.limits.step_ms_max)) + self.limits.grace_ms
            self._put(instance, replace(target, started=True, due_ms=due_ms, limit_ms=limit_ms))
            self._emit_target_changed(instance, step=step)
        else:
            self._emit_target_changed(instance, step=step)
            if target.position + 1 < target.first + len(self._list_events_from(target.first)):
                next_target = Target(first=target.first, position=target.position + 1, due_ms=due_ms, limit_ms=due_ms)
                self._put(instance, next_target)
            else:
                self._send_command(instance, target.position + 1)

    def on_timer_fired(self, event: DeploymentTimerFired) -> None:
        self.group = replace(self.group, armed_ms=0)
        if self.group.current is None:
            return
        running = self.running.id
        if self.now_ms > event.due_at_ms + self.limits.late_ms:
            # The agents could not report while the system was down, so extend their deadlines.
            later_ms = self.now_ms + self.limits.agent_timeout_ms // 2
            targets = {
                name: replace(target, due_ms=max(target.due_ms, later_ms), limit_ms=max(target.limit_ms, later_ms))
                for name, target in self.running.targets.items()
            }
            self._set(targets=targets)
        elif self.now_ms < event.due_at_ms - self.limits.late_ms:
            self._limit_deadlines()
        for instance, target in self.running.targets.items():
            if self._is_running(running) and self.now_ms >= min(target.due_ms, target.limit_ms):
                self._on_agent_timeout(instance, target)
        if self._is_running(running) and 0 < self.running.alarms_at_ms <= self.now_ms:
            self._set(alarms_at_ms=self.now_ms + self.limits.alarms_ms)
            check = AlarmCheckRequested(
                group_id=self.group.id,
                deployment_id=running,
                alarms=self.plan.alarms,
                ignore_errors=self.plan.ignore_alarm_errors,
            )
            self.effects.append(check)

    def _limit_deadlines(self) -> None:
        """Brings the deadlines back after the clock was set back: none is further away than its whole time."""
        running = self.running
        limit_ms = self.now_ms + self.limits.step_ms_max + self.limits.grace_ms
        targets = {
            name: replace(target, due_ms=min(target.due_ms, limit_ms), limit_ms=min(target.limit_ms, limit_ms))
            for name, target in running.targets.items()
        }
        wait_ms = running.current_phase.wait_ms if running.plan else self.limits.prepare_ms
        self._set(
            targets=targets,
            wait_until_ms=min(running.wait_until_ms, self.now_ms + wait_ms),
            alarms_at_ms=min(running.alarms_at_ms, self.now_ms),
        )

    def _on_agent_timeout(self, instance: str, target: Target) -> None:
        name = self.running.current_phase.events[target.position]
        advice = (
            "Check that the function deploy.traffic is running"
            if name in model.TRAFFIC
            else f"Check that its agent is running, or remove a dead instance with `sixfold deploy instances deregister {instance}`"
        )
        if not self.running.current_phase.ignore_agent_failures:  # the next command must not be stopped too
            self._stop_agent(instance)
        message = f"no report in time. {advice}"
        self._fail_step(instance, Step(lifecycle_event=name, status=model.FAILED, message=message))

    def on_membership_changed(self, event: GroupMembershipChanged) -> None:
        instance = event.instance
        status = self.group.current.statuses.get(instance) if self.group.current else None
        joined = _without(self.group.joined, instance)
        if event.joined:
            # If the last success seems to lie in the future, the clock was set back, and the times prove nothing.
            took_part = event.at_ms < self.group.last_good_ms <= self.now_ms
            waits = status in (None, model.PENDING, model.FAILED, model.SKIPPED) and not took_part
            self.group = replace(self.group, joined=(*joined, instance) if waits else joined)
            return
        self.group = replace(self.group, joined=joined, unhealthy=self.group.unhealthy - {instance})
        if status is None or status in model.TARGET_ENDED:
            return
        if status == model.IN_PROGRESS:
            self._stop_agent(instance)
        if status == model.IN_PROGRESS and not self.plan.labels:
            self._fail_target(instance, "removed from the group")
        else:
            self._put(instance, None)
            self._set_status(instance, model.SKIPPED, message="removed from the group")

    # Decisions.

    def advance(self) -> None:
        """Takes all steps that are possible now: starts deployments, sends commands, and ends waiting periods."""
        while self._advance_once():
            pass

    def _advance_once(self) -> bool:
        deployment = self.group.current
        if deployment is None:
            return self._start_next()
        if deployment.wait_until_ms:
            return self._end_wait()
        phase = deployment.current_phase
        if deployment.started_count < len(phase.instances):
            instance = phase.instances[deployment.started_count]
            if deployment.statuses[instance] in model.TARGET_ENDED:
                self._set(started_count=deployment.started_count + 1)
            elif deployment.has_capacity and not deployment.paused:
                self._set(started_count=deployment.started_count + 1)
                self._set_status(instance, model.IN_PROGRESS)
                self._send_command(instance, 0)
            elif deployment.targets or deployment.paused:
                return False
            else:
                self._fail()
        elif deployment.targets or deployment.paused:
            return False
        elif phase.wait_ms:
            self._announce(status=phase.wait_status, wait_until_ms=self.now_ms + phase.wait_ms)
        else:
            self._advance_phase()
        return True

    def _start_next(self) -> bool:
        """Makes the next deployment the current one. Returns whether there is one."""
        good = self.group.last_good
        joined = self.group.joined
        if self.group.queue:
            deployment, *queue = self.group.queue
            self.group = replace(self.group, queue=tuple(queue))
        elif good and joined:
            seed = f"{self.group.id}/{self.group.recent_ids[-1]}/{model.JOIN}"
            deployment = self._create_deployment(
                model.build_repair(good, derive_deployment_id(seed), model.JOIN, list(joined))
            )
            self.group = replace(self.group, joined=())
        else:
            return False
        self.group = replace(self.group, current=deployment)
        self._announce(status=model.CREATED, reason="", wait_until_ms=self.now_ms + self.limits.prepare_ms)
        if deployment.plan:
            self._start(deployment.plan)
        else:
            self.effects.append(PreparationRequested(group_id=self.group.id, spec=deployment.spec))
        return True

    def _end_wait(self) -> bool:
        """Ends the wait for the plan, or between two phases unless paused, if its time is over. Returns True if so."""
        deployment = self.running
        if self.now_ms < deployment.wait_until_ms or (deployment.paused and deployment.plan):
            return False
        if deployment.plan is None:
            reason = "it was not prepared in time; check that the function deploy.task is running"
            self._abort(model.FAILED, "TIMEOUT", reason, rollback=False)
        elif deployment.status == model.READY:
            self._abort(model.STOPPED, "TIMEOUT", "the traffic was not switched in time", rollback=False)
        else:
            self._advance_phase()
        return True

    def _start(self, plan: Plan) -> None:
        unhealthy = self.group.unhealthy
        phases = [
            replace(phase, instances=sorted(phase.instances, key=lambda name: name not in unhealthy))
            for phase in plan.phases
        ]
        planned: dict[str, list[str]] = {}
        for phase in phases:
            for instance in phase.instances:
                planned.setdefault(instance, []).extend(phase.events)
        self._announce(
            status=model.IN_PROGRESS,
            plan=replace(plan, phases=phases),
            statuses=dict.fromkeys(planned, model.PENDING),
            alarms_at_ms=self.now_ms + self.limits.alarms_ms if plan.alarms else 0,
        )
        for instance, events in planned.items():
            self._emit_target_changed(instance, label=plan.labels.get(instance, ""), planned=events)
        self._enter_phase(0)

    def _advance_phase(self) -> None:
        deployment = self.running
        if deployment.phase + 1 < len(self.plan.phases):
            self._announce(status=model.IN_PROGRESS)
            self._enter_phase(deployment.phase + 1)
        elif deployment.failures and model.is_repair(deployment.spec):
            self._fail()
        elif model.SUCCEEDED not in deployment.statuses.values():
            reason = "all instances were removed from the group during the deployment"
            self._abort(model.FAILED, "NO_INSTANCES", reason, rollback=False)
        else:
            if not model.is_repair(deployment.spec):
                self.group = replace(self.group, last_good=deployment.spec, last_good_ms=deployment.created_ms)
            self._retire(self.plan, self.plan.after_success)
            self._end(model.SUCCEEDED, "", model.join_names(deployment.failures))

    def _enter_phase(self, index: int) -> None:
        self._set(phase=index, started_count=0, wait_until_ms=0)
        self.effects.extend(
            TrafficChangeRequested(balancer=self.plan.balancer, instance=instance, action="weigh", weight=weight)
            for instance, weight in self.running.current_phase.weights.items()
        )

    def _list_events_from(self, first: int) -> tuple[str, ...]:
        """Returns the lifecycle events of one command to an instance. They start at index `first` of the phase."""
        rest = self.running.current_phase.events[first:]
        return tuple(itertools.takewhile(lambda name: name not in model.TRAFFIC, rest)) or tuple(rest[:1])

    def _send_command(self, instance: str, first: int) -> None:
        """Tells `instance` to run the phase's lifecycle events from index `first`. If none remain, ends its phase."""
        phase = self.running.current_phase
        spec = self.running.spec
        events = self._list_events_from(first)
        if not events:
            self._put(instance, None)
            has_later_phase = any(
                instance in later_phase.instances for later_phase in self.plan.phases[self.running.phase + 1 :]
            )
            self._set_status(instance, model.READY if has_later_phase else model.SUCCEEDED)
            return
        limit_ms = self.now_ms + self.limits.step_ms_max
        due_ms = limit_ms if events[0] in model.TRAFFIC else self.now_ms + self.limits.agent_timeout_ms
        self._put(instance, Target(first=first, position=first, due_ms=due_ms, limit_ms=limit_ms))
        command_id = self.running.get_command_id(instance)
        if events[0] not in model.TRAFFIC:
            old = model.OLD_SCRIPTS if spec.ignore_application_stop_failures else ()
            ignored = events if phase.ignore_agent_failures else old
            self.effects.append(AgentCommand(spec, instance, command_id, events, ignored))
            return
        change = TrafficChangeRequested(
            balancer=self.plan.balancer,
            instance=instance,
            action=model.TRAFFIC[events[0]],
            weight=phase.weights.get(instance, model.WEIGHT),
            up_min=phase.up_min,
            group_id=self.group.id,
            deployment_id=spec.deployment_id,
            command_id=command_id,
        )
        self.effects.append(change)
        self._emit_target_changed(
            instance, step=Step(lifecycle_event=events[0], status=model.IN_PROGRESS, started_at_ms=self.now_ms)
        )

    def _fail_step(self, instance: str, step: Step) -> None:
        first = self.running.targets[instance].first
        if self.running.current_phase.ignore_agent_failures and step.lifecycle_event not in model.TRAFFIC:
            self._emit_target_changed(instance, step=step)
            self._send_command(instance, first + len(self._list_events_from(first)))
        else:
            self._fail_target(instance, f"{step.lifecycle_event} failed: {step.message}".rstrip(": "), step)

    def _fail_target(self, instance: str, message: str, step: Step | None = None) -> None:
        self._put(instance, None)
        self._set_status(instance, model.FAILED, message=message, step=step)
        self._set(failures=(*self.running.failures, f"{instance}: {model.shorten(message, _FAILURE_CHARS_MAX)}"))
        # An original instance that cannot be taken out would keep serving the old revision beside the new one.
        stays = self.plan.labels.get(instance) == "Blue" and not model.is_repair(self.running.spec)
        if stays or len(self.running.failures) > self.running.current_phase.failures_max:
            self._fail()

    def _fail(self) -> None:
        self._abort(
            model.FAILED, "HEALTH_CONSTRAINTS", model.join_names(self.running.failures), rollback="DEPLOYMENT_FAILURE"
        )

    def _abort(self, status: str, code: str, reason: str, *, rollback: bool | str) -> None:
        """Ends the running deployment early.

        `rollback` is a boolean, or the name of a rollback event. With a name, the deployment is rolled back if its plan
        has that event in `rollback_on`.
        """
        deployment = self.running
        if deployment.plan is None:
            self.group = replace(self.group, abandoned=(*self.group.abandoned, deployment.id)[-model.RECENT_IDS_MAX :])
            self._end(status, code, reason)
            return
        for instance, before in deployment.statuses.items():
            if before == model.IN_PROGRESS:
                self._stop_agent(instance)
                self._withdraw_block(instance)
                message = reason if status == model.STOPPED else "stopped, because another instance failed"
                self._set_status(instance, model.FAILED, message=message)
            elif before not in model.TARGET_ENDED:
                self._set_status(instance, model.SKIPPED)
        is_requested = rollback in deployment.plan.rollback_on if isinstance(rollback, str) else rollback
        self._end(status, code, reason + self._roll_back(is_requested=is_requested))

    def _withdraw_block(self, instance: str) -> None:
        """Cancels the removal of a healthy instance from the load balancer, because the deployment ends early."""
        blocking = self.running.current_phase.events[self.running.targets[instance].position] == "BlockTraffic"
        if blocking and not self.plan.labels and instance not in self.group.unhealthy:
            self.effects.append(
                TrafficChangeRequested(
                    balancer=self.plan.balancer, instance=instance, action="allow", group_id=self.group.id
                )
            )

    def _roll_back(self, *, is_requested: bool) -> str:
        """Queues a rollback of the running deployment if needed. Returns a sentence about it for users, or ""."""
        deployment = self.running
        plan = self.plan
        good = self.group.last_good
        touched = [name for name, status in deployment.statuses.items() if status != model.SKIPPED]
        rollback_id = derive_deployment_id(f"{deployment.id}/rollback")
        creator = model.ROLLBACK + deployment.id
        if model.is_repair(deployment.spec):
            if plan.after_failure is None:
                return ""
            serving = [
                instance
                for instance in plan.after_failure.instances
                if deployment.statuses[instance] != model.SUCCEEDED
            ]
            self._retire(plan, model.exclude_instances(plan.after_failure, frozenset(serving)))
            return model.format_still_serving(serving)
        if plan.labels and not deployment.is_switching:
            self._retire(plan, plan.after_failure)
            return ". The new instances had no traffic"
        if plan.labels:  # blue/green is always rolled back, or two revisions would share the traffic forever
            spec = model.build_repair(good or deployment.spec, rollback_id, creator, touched)
            rollback = replace(self._create_deployment(spec), plan=plans.switch_back(plan, deployment.statuses))
            sentence = f". Deployment {rollback_id} moves the traffic back"
        elif not (is_requested and touched):
            return ""
        elif good is None:
            return ". No rollback: no revision has succeeded in this group yet"
        else:
            rollback = self._create_deployment(
                replace(model.build_repair(good, rollback_id, creator, touched), config=deployment.spec.config)
            )
            sentence = f". Rolling back to {good.revision} by deployment {rollback_id}"
        self._set(rollback_id=rollback_id)
        self.group = replace(self.group, queue=(rollback, *self.group.queue))
        return sentence

    def fail_without_commands(self, reason: str) -> None:
        """Marks the running deployment as failed, without sending a command to any instance."""
        deployment = self.group.current
        if deployment is not None:
            for instance, status in deployment.statuses.items():
                if status not in model.TARGET_ENDED:
                    self._set_status(instance, model.FAILED if status == model.IN_PROGRESS else model.SKIPPED)
            green = deployment.plan and deployment.plan.after_failure
            if green and deployment.is_switching:
                reason += model.format_still_serving(green.instances)
            elif green:
                self._retire(self.plan, green)
            self._end(model.FAILED, "INTERNAL_ERROR", reason)

    def _retire(self, plan: Plan, retirement: Retirement | None) -> None:
        if retirement is not None:
            joined = tuple(instance for instance in self.group.joined if instance not in retirement.instances)
            self.group = replace(self.group, joined=joined, unhealthy=self.group.unhealthy - set(retirement.instances))
            event = RetirementRequested(group_id=self.group.id, balancer=plan.balancer, retirement=retirement)
            self.effects.append(event)

    def _stop_agent(self, instance: str) -> None:
        self.effects.append(AgentCommand(self.running.spec, instance, f"{self.running.id}/{instance}/stop"))

    # Changes of the state.

    def _is_running(self, deployment_id: str) -> bool:
        return self.group.current is not None and self.group.current.id == deployment_id

    def _create_deployment(self, spec: DeploymentSpec) -> Deployment:
        """Creates a deployment and remembers its id, so that a repeated request has no effect."""
        recent_ids = (*self.group.recent_ids, spec.deployment_id)[-model.RECENT_IDS_MAX :]
        number = self.group.created_count + 1
        self.group = replace(self.group, recent_ids=recent_ids, created_count=number)
        return Deployment(spec=spec, number=number, created_ms=self.now_ms, status=model.QUEUED)

    def _set(self, **fields: object) -> None:
        before = self.running
        self.group = replace(self.group, current=replace(before, **fields))
        assert self.running.status in (before.status, *model.NEXT[before.status])
        if before.id in self._changed:
            self._changed[before.id] = self.running

    def _announce(self, **fields: object) -> None:
        self._changed[self.running.id] = self.running
        self._set(**fields)

    def _end(self, status: str, code: str, reason: str) -> None:
        self._finish(self.running, status, code, reason)
        self.group = replace(self.group, current=None)

    def _finish(self, deployment: Deployment, status: str, code: str, reason: str) -> None:
        assert status in model.NEXT[deployment.status]
        self._changed[deployment.id] = replace(deployment, status=status, error_code=code, reason=reason, paused=False)

    def _put(self, instance: str, target: Target | None) -> None:
        targets = dict(self.running.targets)
        if target is None:
            targets.pop(instance, None)
        else:
            targets[instance] = target
        self._set(targets=targets)

    def _set_status(self, instance: str, status: str, *, message: str = "", step: Step | None = None) -> None:
        self._announce(statuses={**self.running.statuses, instance: status})
        self._emit_target_changed(instance, message=message, step=step)
        unhealthy = self.group.unhealthy
        if status == model.IN_PROGRESS and not self.plan.labels:
            self.group = replace(self.group, joined=_without(self.group.joined, instance))
        elif status == model.FAILED:
            self.group = replace(self.group, unhealthy=unhealthy | {instance})
        elif status == model.SUCCEEDED and instance in unhealthy:
            self.group = replace(self.group, unhealthy=unhealthy - {instance})

    def _emit_target_changed(self, instance: str, **fields: object) -> None:
        event = DeploymentTargetChanged(
            deployment_id=self.running.id,
            instance=instance,
            status=self.running.statuses[instance],
            changed_at_ms=self.now_ms,
        )
        self.effects.append(replace(event, **fields))

    def build_result(self) -> tuple[Group, list[Effect]]:
        """Returns the group's new state and the actions to take, including publishing changes and setting a timer."""
        for deployment in self._changed.values():
            self.effects += deployment.events(self.group.id, self.now_ms)
        # The timer is not moved when a report extends a deadline. It fires early and is set again, which is cheaper.
        due_ms = self.group.current.deadline_ms if self.group.current else 0
        armed_ms = self.group.armed_ms
        if due_ms != armed_ms and (not armed_ms or due_ms < armed_ms):
            self.group = replace(self.group, armed_ms=due_ms)
            self.effects.append(Timer(due_ms))
        return self.group, self.effects


def _without(names: tuple[str, ...], name: str) -> tuple[str, ...]:
    return tuple(other for other in names if other != name)


def decide(group: Group, event: GroupEvent, now_ms: int, limits: Limits) -> tuple[Group, list[Effect]]:
    """Applies `event` to the group. Returns the new state and the effects to execute.

    Repeated and late events change nothing and have no effects.
    """
    decision = _Decision(group, now_ms, limits)
    match event:
        case DeploymentAccepted():
            decision.on_accepted(event)
        case DeploymentPrepared():
            decision.on_prepared(event)
        case DeploymentSignalled():
            decision.on_signalled(event)
        case DeploymentStepReported():
            decision.on_reported(event)
        case DeploymentTimerFired():
            decision.on_timer_fired(event)
        case GroupMembershipChanged():
            decision.on_membership_changed(event)
    decision.advance()
    return decision.build_result()


def fail_deployment(group: Group, now_ms: int, limits: Limits, reason: str) -> tuple[Group, list[Effect]]:
    """Fails the running deployment with `reason`. For use when no command can be sent to an instance."""
    decision = _Decision(group, now_ms, limits)
    decision.fail_without_commands(reason)
    decision.advance()
    return decision.build_result()
