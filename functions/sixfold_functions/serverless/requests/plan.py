"""What a user asks of a release, and the plan that its workflow gets. Free of I/O."""

from __future__ import annotations

import re
from pathlib import PurePath
from typing import Literal

import msgspec

from sixfold.errors import UsageError
from sixfold.machine import times
from sixfold_functions.iam.client import Caller
from sixfold_functions.serverless.catalog import APPLICATIONS, RELEASES, Catalog
from sixfold_functions.serverless.model import LIVE, MEMORY_MB, Alias, Release, Version

WORKFLOW = "serverless.release"
NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")
"""Lambda's rule for the name of a function."""
CANARY_S_MAX = 24 * 3600
MEMORY_MB_MIN = 128
MEMORY_MB_MAX = 10_240
OPEN_RELEASES_MAX = 20


class ConflictError(UsageError):
    """A request must wait until another release has ended."""


class Options(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options of a release. A setting that is None, and a variable that is not named, keep their live value."""

    entry_point: str = ""
    """The file with the functions, as a path in the archive; empty without an archive."""
    memory_mb: int | None = None
    role: str | None = None
    """The name or ARN of an IAM role; empty to remove the role."""
    variables: dict[str, str] = {}
    secrets: dict[str, str] = {}
    """Variables that all versions get. A rollback keeps them."""
    unset_variables: tuple[str, ...] = ()
    """Names of variables or secrets."""
    canary_s: int | None = None
    """How long a canary runs; 0 for none. None is the default canary: a short one, if it is possible and has traffic."""
    canary_partitions: int = 1
    allow_untested: bool = False
    """Whether a canary may pass without successful events."""
    check_only: bool = False

    def validate(self) -> None:
        """Raises UsageError for a value that is out of range."""
        if self.memory_mb is not None and not MEMORY_MB_MIN <= self.memory_mb <= MEMORY_MB_MAX:
            raise UsageError(
                f"expected a memory limit of {MEMORY_MB_MIN} to {MEMORY_MB_MAX} MB, found {self.memory_mb}"
            )
        if not 0 <= (self.canary_s or 0) <= CANARY_S_MAX:
            raise UsageError(f"expected a canary of at most 24 hours, found {self.canary_s} s")
        if not 1 <= self.canary_partitions <= 10_000:
            raise UsageError(f"expected 1 to 10,000 partitions for the canary, found {self.canary_partitions}")
        if self.canary_partitions != 1 and not self.canary_s:
            raise UsageError("the canary has a number of partitions, but no duration; add one, such as 10m")
        if self.allow_untested and not self.canary_s:
            raise UsageError("an untested canary is allowed, but the canary has no duration; add one, such as 10m")
        if "TMPDIR" in self.variables | self.secrets:
            raise UsageError("the variable TMPDIR is reserved, because each worker gets its own directory; remove it")
        if both := sorted(self.variables.keys() & self.secrets):
            raise UsageError(f"{both[0][:100]} is both a variable and a secret; choose one")
        if both := sorted((self.variables | self.secrets).keys() & self.unset_variables):
            raise UsageError(f"the variable {both[0][:100]} is both set and removed; choose one")

    @property
    def setting_names(self) -> set[str]:
        """The settings that are set or removed: `memory_mb`, `role`, and `env.NAME` for a variable or a secret."""
        names = {f"env.{name}" for name in (*self.variables, *self.secrets, *self.unset_variables)}
        return names | {name for name in ("memory_mb", "role") if getattr(self, name) is not None}

    @property
    def has_settings(self) -> bool:
        return bool(self.setting_names)

    def add_removals(self, live: Version) -> Options:
        """Returns a pipeline's options so that they also remove what it has set in `live` and no longer names."""
        removed = set(live.configuration.pipeline_settings) - self.setting_names
        variables = (name for name in live.configuration.variable_names if name not in live.secrets.names)
        return msgspec.structs.replace(
            self,
            memory_mb=MEMORY_MB if "memory_mb" in removed else self.memory_mb,
            role="" if "role" in removed else self.role,
            unset_variables=tuple(name for name in variables if f"env.{name}" in removed),
        )


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """All that the workflow needs for one release or rollback."""

    release: Release
    """Its first state."""
    candidate: Version
    """A draft without a number, or an existing version for a rollback. Its secrets become those of the application."""
    previous: Alias | None
    """The alias `live` at the start. An undo restores it."""
    source: str = ""
    """See `Application.source`; empty to keep it."""
    checks: Literal["first", "only", "skip"] = "first"
    redrive: bool = False
    """Whether a rollback redrives the dead letters of the version that it replaces."""
    has_default_canary: bool = False
    canary_s: int = 0
    """The duration of a canary that the user has asked for."""
    canary_partitions: int = 1
    allow_untested: bool = False
    ends_digest: str = ""
    """See `latest.store_ends`."""
    caller: Caller | None = None
    """Who needs the permissions for the topics that the code declares; None for the system itself."""


def parse_duration_s(text: str) -> int:
    """Parses the duration of a canary, such as `30s`, `10m` or `2h`. Raises UsageError."""
    duration_s = times.parse_duration(text)
    if not duration_s or duration_s > CANARY_S_MAX:
        raise UsageError(f"expected a canary of 1s to 24h, such as 30s or 10m, found {text[:50]!r}")
    return duration_s


def derive_name(project: str, entry_point: str) -> str:
    """Returns the default name of an application: `shop` for its `app.py`, and `shop-billing` for its `billing.py`."""
    stem = PurePath(entry_point).stem
    name = project if stem in ("app", "main", "__init__", project) else f"{project}-{stem}"
    return re.sub(r"[^A-Za-z0-9_-]+", "-", name).strip("-")[:64]


def check_name(name: str) -> None:
    """Raises UsageError unless `name` can be the name of an application."""
    if not NAME.fullmatch(name):
        raise UsageError(f"expected an application's name of 1 to 64 letters, digits, - or _, found {name[:100]!r}")


def list_open_releases(catalog: Catalog) -> list[Release]:
    """Returns the releases and rollbacks that have not ended."""
    return [release for release in catalog[RELEASES].values() if release.finished_at_ms is None]


def find_open_release(catalog: Catalog, application: str) -> Release | None:
    """Returns the release or rollback of an application that has not ended. There is at most one."""
    return next((release for release in list_open_releases(catalog) if release.application == application), None)


def require_no_open_release(catalog: Catalog, application: str) -> None:
    """Raises ConflictError if a release or a rollback of an application has not ended."""
    release = find_open_release(catalog, application)
    if release is not None and release.is_rollback:
        raise ConflictError(f"a rollback of {application} is running; wait until it has ended")
    if release is not None:
        raise ConflictError(
            f"another release of {application} is running (state: {release.state}); wait until it has ended, or end it "
            f"with `sixfold releases rollback {application}`"
        )


def require_current(catalog: Catalog, plan: Plan) -> None:
    """Raises ConflictError if the catalog has changed since the plan was made, or if too many releases are open."""
    name = plan.release.application
    require_no_open_release(catalog, name)
    application = catalog[APPLICATIONS].get(name)
    is_replaced = application is not None and application.id != plan.candidate.application_id
    if is_replaced or catalog.get_alias(name, LIVE) != plan.previous:
        raise ConflictError(f"the application {name} has changed during this request; try again")
    if not plan.release.is_rollback and len(list_open_releases(catalog)) >= OPEN_RELEASES_MAX:
        raise ConflictError(f"{OPEN_RELEASES_MAX} releases are running, which is the limit; try again later")
