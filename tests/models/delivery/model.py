"""What a repository, its pipeline and three instances look like after each step of a history. Does no I/O.

The pipeline builds `main`, `release`, `topic`, tags and pull requests, unless only `docs/` changes. It deploys only
`main`, to one instance after the other. `release` is protected, and requires the pipeline's check.

A build waits at a gate until the step `finish`. So does a deployment, on its second instance. Between two steps nothing
else is in progress. Commits are called c1, c2 and so on, and executions by their ref and commit, such as `main c2`.

Source of the rules: the pages pipelines.md, pull-requests.md, deployments.md and backup.md in docs/.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field

from tests.models.delivery.balancer import BalancerModel

INSTANCES = ("i-1", "i-2", "i-3")
BUILT_BRANCHES = ("main", "release", "topic")
SOURCE_BRANCHES = ("feature-a", "feature-b", "docs")
"""The sources of pull requests. The commits of `docs` change only `docs/`."""
TAGS_MAX = 3
"""A push of more tags starts nothing."""
_CHECK_STATES = {"InProgress": "pending", "Stopping": "pending", "Succeeded": "success", "Failed": "failure"}


class RejectionError(Exception):
    """The system must reject the step, and change nothing. The argument is a part of its error message."""


@dataclass(kw_only=True)
class Execution:
    name: str
    number: int
    ref: str
    """A branch, a tag, or `pull/N`."""
    commit: str
    is_rollback: bool = False
    stage: str = "build"
    """The stage that it waits for, is in, or has ended in. Each stage has one action, of the same name."""
    status: str = "InProgress"
    actions: dict[str, str] = field(default_factory=dict)
    """The status of the newest run of each action."""
    has_deployed: bool = False

    @property
    def is_active(self) -> bool:
        return self.status in ("InProgress", "Stopping")

    @property
    def is_at_gate(self) -> bool:
        return self.actions.get(self.stage) == "InProgress"

    @property
    def lock(self) -> tuple[str, str]:
        """What it holds while it is in its stage. Each pull request has its own stages."""
        return self.stage, self.ref if self.ref.startswith("pull/") else ""


@dataclass(kw_only=True)
class PullRequest:
    source: str
    destination: str
    commit: str
    state: str = "open"


class Model:
    """Each step is a method. `system.System` has the same methods, and the same `describe`."""

    def __init__(self) -> None:
        self.name = "web"
        self.refs = {"main": "c0", "release": "c0"}
        self.merged_commits: set[str] = set()
        self.amended_commits: set[str] = set()
        self.changes_paths: dict[str, bool] = {}
        """For each pushed commit, whether it changes more than `docs/`."""
        self.pulls: dict[str, PullRequest] = {}
        self.executions: dict[str, Execution] = {}
        self.instances: dict[str, str | None] = dict.fromkeys(INSTANCES)
        self.balancer = BalancerModel(INSTANCES)
        self._commit_count = 0
        self._last_good = ""
        self._deployments: Counter[str] = Counter()
        self._checks: dict[tuple[str, str, str], str] = {}
        """By the name of the pipeline, the ref and the commit."""
        self._ancestors: defaultdict[str, set[str]] = defaultdict(set)
        """The commits that a forced push would remove from each branch."""
        self._queue: list[Execution] = []
        self._last_entered: dict[tuple[str, str], int] = {}
        """The number of an execution, by stage and ref."""

    def describe(self) -> dict[str, object]:
        """Returns all that a user can see of the system."""
        state: dict[str, object] = {"repositories": [self.name], "pipelines": [self.name]}
        state |= {f"ref {ref}": commit for ref, commit in self.refs.items()}
        for ref, pull in self.pulls.items():
            state[ref] = (pull.state, pull.commit)
            if pull.state == "open":
                state[f"check of {ref}"] = self._get_check(ref)
        for name, execution in self.executions.items():
            state[f"execution {name}"] = (execution.status, dict(execution.actions))
        state["processes at gates"] = sorted(execution.name for execution in self.list_at_gates())
        state["deployments"] = dict(+self._deployments)
        state["servers of the load balancer"] = self.balancer.servers
        return state | {f"instance {instance}": commit for instance, commit in self.instances.items()}

    def list_at_gates(self, stage: str = "") -> list[Execution]:
        """Returns the executions whose build or deployment runs; with `stage`, only those in that stage."""
        return [other for other in self.executions.values() if other.is_at_gate and stage in ("", other.stage)]

    # Steps of Git.

    def push(self, branch: str, option: str = "") -> None:
        """Pushes a new commit. The option is `force`, which drops all commits but the first, `ci.skip`, or `docs`."""
        if branch == "release":
            raise RejectionError("protected")
        if option == "force":
            self._cancel(branch, self._ancestors.pop(branch, set()))
        is_new = branch not in self.refs
        commit = self._add_commit(branch)
        self.changes_paths[commit] = option != "docs"
        if branch in BUILT_BRANCHES and option != "ci.skip" and (is_new or self.changes_paths[commit]):
            self._start(branch, commit)
        for ref, pull in self._find_open_pulls(branch).items():
            pull.commit = commit
            self._cancel(ref)
            self._test(ref)
        self._advance()

    def amend(self, branch: str) -> None:
        """Changes the message of a built branch's newest commit, with a forced push."""
        old = self.refs[branch]
        running = [other for other in self._queue if other.status == "InProgress" and not other.is_rollback]
        self.amended_commits.add(old)
        self._ancestors[branch].discard(old)
        self._cancel(branch, {old})
        commit = self._add_commit(branch)
        self.changes_paths[commit] = self.changes_paths[old]
        if self.changes_paths[commit] or any((other.ref, other.commit) == (branch, old) for other in running):
            self._start(branch, commit)
        self._advance()

    def push_tags(self, branch: str, *tags: str) -> None:
        self.refs |= dict.fromkeys(tags, self.refs[branch])
        for tag in sorted(tags) if len(tags) <= TAGS_MAX else ():
            self._start(tag, self.refs[tag])
        self._advance()

    def delete_branch(self, branch: str) -> None:
        del self.refs[branch], self._ancestors[branch]
        self._cancel(branch)
        for ref in self._find_open_pulls(branch):
            self.close_pull(ref)
        self._advance()

    def open_pull(self, source: str, destination: str) -> None:
        ref = f"pull/{len(self.pulls) + 1}"
        self.pulls[ref] = PullRequest(source=source, destination=destination, commit=self.refs[source])
        self._test(ref)
        self._advance()

    def close_pull(self, ref: str) -> None:
        self.pulls[ref].state = "closed"
        self._cancel(ref)
        self._advance()

    def merge_pull(self, ref: str, method: str) -> None:
        """Merges by `squash` or `three_way`."""
        pull = self.pulls[ref]
        if pull.destination == "release" and self._get_check(ref) != "success":
            raise RejectionError(f"pipeline/{self.name}")
        pull.state = "merged"
        self.merged_commits.add(pull.commit)
        commit = self._add_commit(pull.destination)
        self._cancel(ref)
        if pull.source != "docs":
            self._start(pull.destination, commit)
        self._advance()

    def rename(self, name: str) -> None:
        """Renames the repository, and lets `release` require the check with the new name."""
        self.name = name

    # Steps of executions.

    def finish(self, name: str, result: str) -> None:
        """Opens the gate of a build or a deployment, which ends as `Succeeded` or `Failed`."""
        execution = self.executions[name]
        execution.actions[execution.stage] = result
        if execution.stage == "deploy":
            self._end_deployment(execution, result)
        if execution.status == "Stopping":
            self._set_status(execution, "Stopped")
        elif result == "Failed":
            self._set_status(execution, "Failed")
        else:
            self._leave_stage(execution)
        self._advance()

    def stop(self, name: str, mode: str) -> None:
        """Stops an execution `now`, or lets it `wait` for its action."""
        execution = self.executions[name]
        if not execution.is_active:
            raise RejectionError("PipelineExecutionNotStoppable")
        if mode == "wait" and execution.status == "Stopping":
            raise RejectionError("DuplicatedStopRequest")
        if mode == "wait" and execution.is_at_gate:
            self._set_status(execution, "Stopping")
        else:
            self._abandon(execution)
        self._advance()

    def retry(self, name: str, stage: str) -> None:
        execution = self.executions[name]
        is_replaced = self._last_entered.get((stage, execution.ref), 0) > execution.number
        if execution.status not in ("Failed", "Stopped") or execution.stage != stage or is_replaced:
            raise RejectionError("StageNotRetryable")
        self._queue.insert(0, execution)
        self._set_status(execution, "InProgress")
        self._advance()

    def roll_back(self, name: str) -> None:
        """Deploys the revision of an earlier execution again."""
        target = self.executions[name]
        if not target.has_deployed or self.list_at_gates("deploy"):
            raise RejectionError("UnableToRollbackStage")
        self._start(target.ref, target.commit, is_rollback=True)
        self._advance()

    # Steps of the load balancer.

    def fill_balancer(self) -> None:
        """Creates the load balancer again, with all instances. Its group selects them."""
        self.balancer.fill()

    def retag(self, mode: str, *changes: str) -> None:
        """Changes tags of instances, or those that the group selects, while `deploy.start` is `running` or `paused`."""
        del mode
        self.balancer.change(changes)

    # Steps of the system.

    def restart(self, signal: str) -> None:
        """Ends all processes by `SIGTERM` or `SIGKILL`. Builds start again, and a running deployment fails."""
        del signal
        for execution in self.list_at_gates("deploy"):
            self.finish(execution.name, "Failed")

    def restore(self) -> None:
        """Deletes the data directory and restores its backup, which lacks the files of instances."""
        self.instances = dict.fromkeys(INSTANCES)

    # Rules.

    def _add_commit(self, branch: str) -> str:
        self._commit_count += 1
        commit = self.refs[branch] = f"c{self._commit_count}"
        self._ancestors[branch].add(commit)
        return commit

    def _get_check(self, ref: str) -> str:
        return self._checks.get((self.name, ref, self.pulls[ref].commit), "missing")

    def _find_open_pulls(self, source: str) -> dict[str, PullRequest]:
        return {ref: pull for ref, pull in self.pulls.items() if (pull.state, pull.source) == ("open", source)}

    def _test(self, ref: str) -> None:
        pull = self.pulls[ref]
        if pull.source == "docs":
            self._checks[self.name, ref, pull.commit] = "success"
        else:
            self._start(ref, pull.commit)

    def _start(self, ref: str, commit: str, *, is_rollback: bool = False) -> None:
        name = name_execution(ref, commit, self.executions)
        number = len(self.executions) + 1
        stage = "deploy" if is_rollback else "build"
        execution = Execution(name=name, number=number, ref=ref, commit=commit, is_rollback=is_rollback, stage=stage)
        self.executions[name] = execution
        self._queue.insert(0 if is_rollback else len(self._queue), execution)
        self._set_status(execution, "InProgress")

    def _set_status(self, execution: Execution, status: str) -> None:
        execution.status = status
        self._checks[self.name, execution.ref, execution.commit] = _CHECK_STATES.get(status, "error")
        if not execution.is_active:
            self._queue.remove(execution)

    def _cancel(self, ref: str, commits: Collection[str] | None = None) -> None:
        """Stops the executions of a ref, or only those of `commits`. A running deployment goes on."""
        for execution in list(self._queue):
            is_obsolete = execution.ref == ref and (commits is None or execution.commit in commits)
            if is_obsolete and execution not in self.list_at_gates("deploy"):
                self._abandon(execution)

    def _abandon(self, execution: Execution) -> None:
        if execution.is_at_gate:
            execution.actions[execution.stage] = "Abandoned"
            if execution.stage == "deploy":
                self._end_deployment(execution, "Stopped")
        self._set_status(execution, "Stopped")

    def _advance(self) -> None:
        while any(self._move(execution) for execution in self._queue):
            pass

    def _move(self, execution: Execution) -> bool:
        """Replaces a waiting execution, or lets it into its stage. Returns whether it did either."""
        if execution.is_at_gate:
            return False
        rivals = [other for other in self._queue if other.lock == execution.lock]
        waiting = [other for other in rivals if not other.is_at_gate]
        successors = [other for other in waiting if other.ref == execution.ref and other.number > execution.number]
        if not execution.is_rollback and any(not other.is_rollback for other in successors):
            self._set_status(execution, "Superseded")
        elif rivals == waiting and waiting[0] is execution:
            self._enter_stage(execution)
        else:
            return False
        return True

    def _enter_stage(self, execution: Execution) -> None:
        self._last_entered[execution.stage, execution.ref] = execution.number
        is_skipped = execution.stage == "deploy" and execution.ref != "main"
        if is_skipped or execution.actions.get(execution.stage) == "Succeeded":  # a retry keeps what has succeeded
            self._leave_stage(execution)
            return
        execution.actions[execution.stage] = "InProgress"
        if execution.stage == "deploy":
            self._deployments["InProgress"] += 1
            self.instances |= dict.fromkeys(INSTANCES[:2], execution.commit)

    def _leave_stage(self, execution: Execution) -> None:
        if execution.stage == "build":
            execution.stage = "deploy"
        else:
            execution.has_deployed = execution.ref == "main"
            self._set_status(execution, "Succeeded")

    def _end_deployment(self, execution: Execution, status: str) -> None:
        self._deployments["InProgress"] -= 1
        self._deployments[status] += 1
        if status == "Succeeded":
            self._last_good = execution.commit
            self.instances = dict.fromkeys(INSTANCES, execution.commit)
        else:
            self._deployments["Succeeded"] += 1  # the rollback
            self.instances |= dict.fromkeys(INSTANCES[:2], self._last_good)


def name_execution(ref: str, commit: str, earlier_names: Collection[str]) -> str:
    """Returns `main c2` for the first execution of that ref and commit, `main c2'` for the second, and so on."""
    name = f"{ref} {commit}"
    while name in earlier_names:
        name += "'"
    return name
