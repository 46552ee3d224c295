"""Interface between capabilities and the gateway: `Route` with its access rules, and the `Gateway` context."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Scope

from sixfold.concurrency.tasks import cancel_and_wait
from sixfold.declaration.functions import AnyFunction
from sixfold.gateway.permissions import Declaration
from sixfold.network.credentials import Principal
from sixfold.process import Process
from sixfold.telemetry import metrics

if TYPE_CHECKING:
    from sixfold.gateway.aws.service import Call, RejectionCallback, Service
    from sixfold.supervisor.control import ProcessStatus

BODY_BYTES_MAX = 8 * 1024 * 1024
"""Default maximum size of a request body: eight records of the default maximum size. AWS's APIs allow 1 to 6 MB."""

BODY_TIMEOUT_S = 30.0
"""Timeout for the body of an unauthenticated request, because it occupies memory that others need."""

Endpoint = Callable[[Request], Awaitable[Response]]


Signer = Callable[[str, str | None], Awaitable[tuple[str, Principal] | None]]
"""(access key id, session token) → the secret that signs for it, and its owner; None for an unknown key.

Raises `sigv4.SignatureError` for a known key that is not accepted."""

PasswordCheck = Callable[[str, str, Scope, Signer], Awaitable[Principal | None]]
"""(user name, password, ASGI scope, signer for access keys) → the owner of the password; None if it is unknown."""

SignedCallback = Callable[[Principal, str, str], Awaitable[None]]
"""Callback for each request with a valid signature, before the response: (principal, service, region)."""

Tags = Mapping[str, str] | Iterable[Mapping[str, str]]

POLICY_KINDS = ("user", "role", "federated")
"""Kinds of principals whose permissions come from policies."""


class Authorizer(Protocol):
    """Checks the permissions of one call. `context` has the values of condition keys."""

    async def authorize(
        self, resource: str, *, tags: Tags = (), context: Mapping[str, tuple[str, ...]] | None = None
    ) -> None:
        """Raises AwsError unless the call is allowed on `resource`, which has `tags`. Audits a denial."""

    async def is_allowed(
        self, resource: str, *, tags: Tags = (), context: Mapping[str, tuple[str, ...]] | None = None
    ) -> bool:
        """Returns whether the call would be allowed. Audits nothing."""


@dataclass(frozen=True, kw_only=True)
class Route:
    """An HTTP route of the gateway."""

    path: str
    """Path in Starlette's syntax, for example `/git/{repository}/info/refs`."""
    endpoint: Endpoint
    methods: tuple[str, ...] = ("GET",)
    allow: tuple[str, ...] = ("operator",)
    """Kinds of principals that may call it. Others get 403; callers without a credential get 401."""
    public: bool = False
    """Whether no credential is needed: for health checks, and for calls with their own proof (a web identity token)."""
    signed_for: str = ""
    """If set, the route gets only the requests that allowed callers have signed for this AWS service. It is then tried
    before all other routes."""
    body_bytes_max: int | None = BODY_BYTES_MAX
    """Larger request bodies get 413. None for bodies that are streamed and never completely in memory."""
    permission: Declaration | None = None
    """What a caller's policies must allow. Required if `allow` has users or roles."""
    writes_files: bool = False
    """Whether its methods other than GET and HEAD write files of the home zone; see `Capability.zone_files`."""

    def __post_init__(self) -> None:
        if self.permission is None and any(kind in POLICY_KINDS for kind in self.allow):
            raise ValueError(
                f"users or roles can call {self.path}, but it declares no permission; set `permission` to a "
                "Permission, NoPermission or Filtered"
            )


class InvocationTarget(NamedTuple):
    """What a service must know of a function that it will invoke."""

    is_hosted: bool
    """Whether the host of released functions runs it."""
    is_handler: bool
    """Whether it is a `handler(event, context)`."""
    has_qualifier: bool
    """Whether it has the version or alias that was looked up."""
    tags: Mapping[str, str]


TargetLookup = Callable[[str, str], Awaitable[InvocationTarget | None]]
"""(name, qualifier) → the function; None for an unknown name."""


@dataclass(frozen=True)
class Gateway:
    """What a capability gets when it adds its routes to the gateway: the process, the URL, and lists for its hooks."""

    process: Process
    """Context of the gateway's process: bus, data directory, clock, registry, shared resources."""
    url: str
    """Address of the gateway for the URLs that it hands out: SIXFOLD_PUBLIC_URL, or one like `http://127.0.0.1:6480`."""
    functions: Mapping[str, AnyFunction] = field(default_factory=dict)
    """All functions by name, those of capabilities and the user's own."""
    user_function_names: frozenset[str] = frozenset()
    on_start: list[Callable[[], Awaitable[None]]] = field(default_factory=list)
    """Callbacks awaited before the first request. `routes(gateway)` appends to this list."""
    on_stop: list[Callable[[], Awaitable[None]]] = field(default_factory=list)
    """Callbacks awaited after the last request, in reverse order, before the bus is closed. See `on_start`."""
    aws: list[Service] = field(default_factory=list)
    """AWS services on `POST /`. `routes(gateway)` appends to this list."""
    rest_apis: dict[str, list[Route]] = field(default_factory=dict)
    """The routes of AWS services with REST paths, by service. A capability can replace another one's entry."""
    aws_alternatives: dict[str, str] = field(default_factory=dict)
    """Error messages for calls of AWS services that are not served, by the name in the signature. See `aws`."""
    on_rejected: list[RejectionCallback] = field(default_factory=list)
    """Callbacks awaited for each AWS call that is rejected before it reaches a handler. See `on_start`."""
    target_lookups: list[TargetLookup] = field(default_factory=list)
    """Lookups of Lambda functions, which hide those of `functions`."""
    signers: list[Signer] = field(default_factory=list)
    """Signers of requests in addition to the bootstrap credential. They are tried in order."""
    passwords: list[PasswordCheck] = field(default_factory=list)
    """Checks of user names and passwords in addition to the bootstrap credential. They are tried in order."""
    on_signed: list[SignedCallback] = field(default_factory=list)
    """Callbacks awaited for each authenticated signed request. See `on_start`."""
    authorizers: list[Callable[[Call], Authorizer]] = field(default_factory=list)
    """Checks of policies. The dashboard asks them what it may offer."""
    health_checks: list[Callable[[], Awaitable[object]]] = field(default_factory=list)
    """Quick checks that raise SixfoldError while work cannot succeed. `/health` then says `degraded`. See `on_start`."""
    sources: list[metrics.MetricSource] = field(default_factory=list)
    """Additional sources for `/metrics`. See `on_start`."""
    list_own_processes: Callable[[], Sequence[ProcessStatus]] | None = None
    """Set by `sixfold run --port`: returns the processes of that command. The gateway then shows only `functions`."""

    def run_in_background(self, run: Callable[[], Coroutine[Any, Any, None]], name: str) -> None:
        """Runs `run` as the task `name` from the gateway's start, and cancels it at the gateway's stop."""
        tasks: list[asyncio.Task[None]] = []

        async def start() -> None:
            tasks.append(asyncio.create_task(run(), name=name))

        self.on_start.append(start)
        self.on_stop.append(lambda: cancel_and_wait(*tasks))


def is_tls(scope: Scope) -> bool:
    """Whether a request used TLS.

    The client's headers are ignored: uvicorn takes the scheme only from trusted proxies.
    """
    return bool(scope["scheme"] == "https")
