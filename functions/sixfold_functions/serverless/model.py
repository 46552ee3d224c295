"""Applications, their versions, aliases and releases, and the status of their workers. Free of I/O.

An application is what one release replaces: a module with its functions, or one handler of Lambda's API.
"""

from __future__ import annotations

import enum
from typing import Literal

import msgspec

from sixfold.bus.acls import Acl
from sixfold.bus.base import Placement
from sixfold.worker.control.start_offsets import StartOffsets
from sixfold_functions.serverless.load import Idle

LIVE = "live"
"""The alias that `sixfold release` moves. The functions of its version consume their topics."""
LATEST = 0
"""The number of Lambda's `$LATEST`, the only version that is replaced. Published versions count from 1."""
MEMORY_MB = 512
SUCCESSES_MIN = 5
"""The events that the canary of each function must handle successfully."""


class Application(msgspec.Struct, frozen=True, kw_only=True):
    """A released application."""

    name: str
    id: str
    """Unique; a later application of the same name has another id."""
    kind: Literal["module", "lambda"]
    """`module` is released with `sixfold release`, and `lambda` is created through Lambda's API."""
    created_at_ms: int
    last_number: int = 0
    """The highest number that a version has had. Numbers are never used twice."""
    tags: dict[str, str] = {}
    reserved_concurrency: int | None = None
    source: str = ""
    """Where its last release came from: the path of a file, or a pipeline."""


class Code(msgspec.Struct, frozen=True, kw_only=True):
    """The code of a version. All digests are SHA-256. Except for that of an image, they name stored objects."""

    digest: str
    """A ZIP archive, or the image."""
    size_bytes: int
    entry_point: str
    """A file in the archive such as `app.py`, or a handler of Lambda such as `orders.handler`."""
    lock_digest: str = ""
    """The locked dependencies; empty if there are none, or if they are not resolved yet."""
    manifest_digest: str = ""
    """The schemas of its events and tables, which the checks of later versions compare; empty before its checks."""
    commit: str = ""
    """The Git commit from which a pipeline has released it."""
    image: str = ""
    """On Kubernetes: the container image. After the checks it is `REPOSITORY@sha256:DIGEST`."""


class Configuration(msgspec.Struct, frozen=True, kw_only=True):
    """What the processes of a version get besides the code."""

    memory_mb: int = MEMORY_MB
    """The limit of each process; 0 for an image, whose limits Kubernetes enforces."""
    role_arn: str = ""
    """The IAM role whose session credentials the code gets; empty for none."""
    role_id: str = ""
    """The unique id of that role, so that a later role of the same name is not used."""
    variable_names: tuple[str, ...] = ()
    encrypted_variables: bytes = b""
    """The environment variables, encrypted by KMS."""
    pipeline_settings: tuple[str, ...] = ()
    """The settings that a pipeline has set, as in `Options.setting_names`. Its next release replaces all of them."""
    kms_key_arn: str = ""
    """The key of `encrypted_variables`; empty for the service's own key."""
    timeout_s: int = 3
    """Only for a handler of Lambda: the time limit of a call."""
    runtime: str = ""
    """Only for a handler of Lambda, for example `python3.15`."""
    requested_runtime: str = ""
    """The name that the API got for `runtime`, and returns. It can be that of an older Python."""
    region: str = ""
    """Only for a handler of Lambda: the region in which the function was created, and in which it runs."""
    description: str = ""
    """Only for a handler of Lambda: that of the function. A version can get another one when it is published."""
    pod_template: str = ""
    """Only for an image: the user's PodTemplateSpec as JSON. It replaces all other settings."""


class Declaration(msgspec.Struct, frozen=True, kw_only=True):
    """What the host must know about a function, because it never imports the code."""

    name: str
    topics: tuple[str, ...]
    """All topics that its consumer group reads."""
    workers_min: int = 1
    workers_max: int = 1
    dead_letter_topic: str = ""
    summary: str = ""
    timeout_s: float = 60.0
    """The longest time limit of its calls."""
    latest_topics: tuple[str, ...] = ()
    """With `start="latest"`: its topics and patterns."""
    start_offsets: StartOffsets | None = None
    """With `start="latest"`: their ends at the command that released it with these topics."""


class Secrets(msgspec.Struct, frozen=True):
    """Environment variables that all versions of an application get."""

    names: tuple[str, ...] = ()
    encrypted: bytes = b""
    """As `Configuration.encrypted_variables`, always with the service's own key."""


class Version(msgspec.Struct, frozen=True, kw_only=True):
    """Code with its configuration. The content that belongs to an `id` never changes."""

    id: str
    application: str
    application_id: str
    number: int
    code: Code
    configuration: Configuration
    declarations: tuple[Declaration, ...] = ()
    """Empty for a handler of Lambda, which gets its topics from event source mappings."""
    acls: tuple[Acl, ...] = ()
    """What its processes may do on the embedded log."""
    description: str = ""
    created_at_ms: int
    created_by: str = ""
    secrets: Secrets = Secrets()
    """Not stored, and no part of its content. `Catalog.get_version` adds those of the application."""

    @property
    def launch_key(self) -> tuple[str, Secrets]:
        """Processes with the same key can be used in place of each other."""
        return self.id, self.secrets


class Canary(msgspec.Struct, frozen=True, kw_only=True):
    """A second version that gets a part of an alias's traffic."""

    number: int
    weight: float
    """Its share of `Invoke` calls, and of the partitions unless `partitions` names them."""
    partitions: tuple[int, ...] = ()
    """Its partition numbers, in all topics of all functions."""
    stops_at_dead_letter: tuple[str, ...] = ()
    """Functions whose canary stops instead of writing a dead letter, so that a rollback keeps the order of events."""
    function: str = ""
    """The only function that has a canary now, because there is no room for those of all. Empty for all."""
    excluded: tuple[str, ...] = ()
    """Functions that were tested before, or cannot be. They run the live version, unless they are `promoted`."""
    promoted: tuple[str, ...] = ()
    """Functions that were tested before, and have all partitions already, because their live version is broken."""

    def includes(self, function: str) -> bool:
        return self.function in ("", function) and function not in self.excluded

    def select_partitions(self, partition_count: int) -> frozenset[int]:
        """Returns its partition numbers: those that it names, or else the lowest ones, by its weight.

        A weight above 0 gets at least one. A weight below 1 leaves one to the old version, unless there is only one.
        """
        if self.partitions or self.weight <= 0:
            return frozenset(self.partitions)
        limit = partition_count if self.weight >= 1 else partition_count - 1
        count = max(1, min(limit, round(self.weight * partition_count)))
        return frozenset(range(count))


class Alias(msgspec.Struct, frozen=True, kw_only=True):
    """A name for the version that gets an application's traffic."""

    application: str
    name: str
    number: int
    revision: int
    """Rises with each change. The workers of a later revision take the partitions from those of an earlier one."""
    previous_numbers: tuple[int, ...] = ()
    """The versions before this one, newest first. `sixfold releases rollback` returns to the first."""
    canary: Canary | None = None
    description: str = ""
    secrets: Secrets = Secrets()
    """In the alias `live`: those of the application. So a change is a new revision, which gets new workers."""

    @property
    def numbers(self) -> tuple[int, ...]:
        """The versions to which it sends traffic."""
        return (self.number, self.canary.number) if self.canary else (self.number,)


class ReleaseState(enum.StrEnum):
    """The phase of a release, or its result."""

    CHECKING = "checking"
    CANARY = "canary"
    SHIFTING = "shifting"
    ROLLING_BACK = "rolling_back"
    RELEASED = "released"
    REJECTED = "rejected"
    """A check failed, and nothing has changed."""
    ROLLED_BACK = "rolled_back"
    UNTESTED = "untested"
    """Its canary has not handled enough events in time, so it was rolled back."""
    UNCHANGED = "unchanged"
    """The live version already has this code and configuration."""
    CHECKED = "checked"
    """Only the checks were requested, and they have passed."""


class CheckResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one check before a release."""

    name: str
    problems: tuple[str, ...] = ()
    """Empty if the check has passed."""
    detail: str = ""
    """What was checked, for example `12 open runs`."""


class Observation(msgspec.Struct, frozen=True, kw_only=True):
    """What one version of a function has done since the canary started."""

    records: int = 0
    successes: int = 0
    """The records that were neither skipped nor dead letters."""
    attempts: int = 0
    failures: int = 0
    dead_letters: int = 0
    crashes: int = 0
    delay_s: float = 0.0
    """The age of the oldest event that waits in its partitions."""
    halted: str = ""
    """Why a worker has stopped for good."""


class Comparison(msgspec.Struct, frozen=True, kw_only=True):
    """The old version of a function beside its canary."""

    function: str
    stable: Observation
    canary: Observation


class CanaryTime(msgspec.Struct, frozen=True, kw_only=True):
    """How long a canary was watched since its workers were first ready."""

    tested_s: float = 0.0
    lost_s: float = 0.0
    """The time in which it could not be tested."""
    obstacle: str = ""
    """Why it cannot be tested now."""
    missing: str = ""
    """The evidence for which it waits, after its duration."""


class LeftLetters(msgspec.Struct, frozen=True, kw_only=True):
    """The dead letters of a version that still waited after its rollback."""

    number: int
    counts: dict[str, int]
    """By function."""


NO_STATE = "it has no state yet"
"""The only `TableExport.problem` that is no failure."""


class TableExport(msgspec.Struct, frozen=True, kw_only=True):
    """The export of one function before a release."""

    function: str
    path: str = ""
    problem: str = ""
    """Why there is no file."""


class Release(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a release or of a rollback."""

    id: str
    application: str
    state: ReleaseState
    started_at_ms: int
    started_by: str = ""
    is_rollback: bool = False
    number: int | None = None
    """The new version; None until the checks have passed."""
    previous_number: int | None = None
    checks: tuple[CheckResult, ...] = ()
    exports: tuple[TableExport, ...] = ()
    needs_room: bool = False
    """Whether its checks have found no room. Each function then gives up a worker that the load has added."""
    canary_ends_at_ms: int | None = None
    """The expected end, from when the canary's workers are first ready. It moves after a time that does not count."""
    canary_time: CanaryTime = CanaryTime()
    canary_function: str = ""
    """The function to which these two refer, if the functions are tested one at a time."""
    is_canary_widened: bool = False
    """Whether the default canary has reached its second stage, in which it gets all partitions."""
    waits_for: str = ""
    """What has held up a change of workers for some time."""
    comparisons: tuple[Comparison, ...] = ()
    untested: dict[str, str] | None = None
    """By function: why it has taken over without a test. None for a rollback, and after a canary with a named duration."""
    reason: str = ""
    """Why it was rejected or rolled back."""
    changed_settings: tuple[str, ...] = ()
    """How its settings differ from those before, for example `memory from 512 to 256 MB`. It has no secret."""
    left_out: tuple[str, ...] = ()
    """For a pipeline: the first paths of the artifact that are not in the archive."""
    redriven: int = 0
    left_letters: LeftLetters | None = None
    paused: tuple[str, ...] = ()
    """The functions that were paused when the version took over."""
    finished_at_ms: int | None = None
    decision: Literal["", "promote", "abort"] = ""
    """What a user has requested while it was open. The workflow carries it out."""

    @property
    def has_failed(self) -> bool:
        return self.state in (ReleaseState.REJECTED, ReleaseState.ROLLED_BACK, ReleaseState.UNTESTED)


class Sleep(msgspec.Struct, frozen=True, kw_only=True):
    """What the last worker of a function leaves for the host, which starts the next one."""

    wake_at_ms: int | None = None
    """The time of its next timer, retry or schedule; None if it has none."""
    idle: Idle | None = None
    """Where its last worker stood. Without it, the function is woken immediately."""
    version_id: str = ""
    revision: int = 0
    """What that worker ran. Other code may read other topics, so a change wakes the function."""
    saved_offsets: bytes = b""
    """The result of `Bus.save_offsets`, because Kafka deletes the offsets of a group that has no members."""
    committed_total: int = 0
    """The sum of its committed offsets, which tells whether they have changed."""
    start_ms: int = 0
    """How long its next worker is expected to take to start."""


class WorkerStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A worker process of a released function."""

    process: str
    """Its name in logs and metrics."""
    version_id: str
    number: int
    revision: int
    is_canary: bool = False
    state: Literal["starting", "running", "stopping", "waiting", "halted"]
    """`waiting` for its restart after a crash. `halted` is for good: only another revision or host starts it again."""
    pid: int | None = None
    crashes: int = 0
    reason: str = ""
    """Why it has last ended unexpectedly."""
    problem: str = ""
    """Why it does no work, if waiting is unlikely to help. It names the version."""
    lacks_room: bool = False
    """Whether it cannot be created or scheduled, because of a quota or of full nodes."""


class FunctionStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The workers of one declared function."""

    function: str
    application: str
    applied_revision: int
    """The latest revision of the alias whose workers are all ready, while no worker of an earlier one is left."""
    wanted_revision: int = 0
    """The revision that the host works towards. `problem` refers to it."""
    workers: tuple[WorkerStatus, ...] = ()
    sleep: Sleep | None = None
    """Set while the function sleeps."""
    problem: str = ""
    """Why the wanted workers cannot start, keep crashing or have halted."""


class Controller(msgspec.Struct, frozen=True, kw_only=True):
    """The controller on Kubernetes that has last taken over the catalog."""

    id: str
    """Unique for each of its processes."""
    namespace: str


class AssignedWorker(msgspec.Struct, frozen=True, kw_only=True):
    """A worker that each pod of a Deployment runs."""

    revision: int
    placement: Placement
    is_canary: bool = False
    stops_at_dead_letter: bool = False


class Assignment(msgspec.Struct, frozen=True, kw_only=True):
    """On Kubernetes: the Deployment of one function in one version, and what its pods run."""

    version: Version
    """Without its configuration, its declarations and its ACLs."""
    declaration: Declaration
    replicas: int
    workers: tuple[AssignedWorker, ...]
    """More than one while a revision takes over from the one before."""
    timeout_s: float
    """The longest time limit of a call in any worker of the function."""


class StoredObject(msgspec.Struct, frozen=True, kw_only=True):
    """On Kubernetes: the manifest of a version, or the offsets of a release."""

    application: str
    created_at_ms: int
    compressed: bytes
    """By zlib."""
