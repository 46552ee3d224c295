"""`Panel` is a section of the dashboard. `View` lets a panel read data and act for the signed-in user.

A panel calls the gateway's own APIs as this user. So the same policies and protections apply as for any other client,
and the calls appear in the audit trail.
"""

from __future__ import annotations

import hashlib
import uuid
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any

import msgspec
from starlette.datastructures import Headers
from starlette.requests import Request
from starlette.types import Message

from sixfold import capability
from sixfold.catalog import Catalog
from sixfold.concurrency.waits import OUTCOME_WAIT_S, poll
from sixfold.dashboard.blocks import Action, Cell, Note, Page, Tone
from sixfold.gateway import aws_protocols as protocols
from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.aws.service import Call
from sixfold.gateway.dashboard_routes import DashboardContext
from sixfold.gateway.problems import Problem
from sixfold.gateway.routes import Authorizer, Tags, is_tls

_CONTINUATION_FIELDS = ("nextToken", "NextToken", "NextMarker", "Marker")
"""The fields with which AWS APIs say that a list has another page."""

TEXT_CHARS_MAX = 10_000
"""Maximum length of the text that a person types for an action."""

ActionCallback = Callable[[str], Awaitable[object]]
"""Carries out an action. It gets the text that the person typed.

It may return the outcome: a sentence if it has succeeded, or else a `Note` with another tone.
"""


class Click(msgspec.Struct):
    """A confirmed dialog: the body of `POST api/pages/<panel>`."""

    action: str
    text: Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)] = ""
    key: Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)] = ""
    rows: frozenset[str] = frozenset()
    """For a button of a table: the rows that the dialog listed."""


@dataclass(frozen=True, kw_only=True)
class Panel:
    """An entry in the dashboard's menu, with all pages below it. A capability lists it in `Capability.panels`."""

    name: str
    """Its name in links and in the browser's address."""
    title: str
    group: str
    """Heading in the menu."""
    order: int = 0
    """Position of the panel in its group."""
    show: Callable[[View], Awaitable[Page]]
    permission: str | None = None
    """The IAM action that puts the panel into a caller's menu. `show` must then check all that it reveals, with
    `View.call` or `View.is_allowed`. None: the panel is for the operator only."""
    resource: str = "*"
    """The resource of `permission`."""
    notices: Callable[[View], Awaitable[Sequence[Sequence[Cell]]]] | None = None
    """Returns the overview's rows for work in progress. Each has a status, a subject, a detail and actions."""
    problem_actions: Callable[[View, capability.Problem], Awaitable[list[Action] | None]] | None = None
    """Returns the buttons for a problem that names this panel; None if the caller may not see the problem. Without it,
    only the operator sees these problems."""
    describe_function: Callable[[View, str], Awaitable[Cell]] | None = None
    """Returns a line for the page of the function with this name; None if the panel knows nothing about it."""


def load_panels(catalog: Catalog) -> list[Panel]:
    """Returns the panels of the installed capabilities."""
    return [capability.resolve(name) for installed in catalog.capabilities for name in installed.panels]


class View:
    """One request for a dashboard page. A panel uses it to call APIs as the signed-in user, and to create buttons."""

    def __init__(self, context: DashboardContext, request: Request, query: Mapping[str, str]) -> None:
        self.context = context
        self.process = context.gateway.process
        self.principal = request.scope["principal"]
        self.query = query
        self.offered: dict[str, Callable[[Click], Awaitable[object]]] = {}
        """The actions on the page, by id. No others can be carried out."""
        self.omissions: set[str] = set()
        """Sentences about lists that are not complete. They are shown at the end of the page."""
        self._request = request
        self._verdicts: dict[str, bool] = {}
        """The cached results of `is_allowed`. Rows often repeat a check, and each denial reads from the bus."""

    @property
    def is_operator(self) -> bool:
        """Whether the caller is the operator: a user of the bootstrap credential, or of a session created from it."""
        return bool(self.principal.kind == "operator")

    def action(
        self,
        label: str,
        run: ActionCallback,
        *,
        about: str | Mapping[str, Cell],
        confirm: str = "",
        prompt: str = "",
        text: str = "",
        tone: Tone = "",
    ) -> Action:
        """Returns a button with the text `label`. It opens a dialog, and calls `run` if the person confirms that.

        The dialog shows the question `confirm`, and `about`: the facts that identify all that `run` acts on, such as a
        commit. The page is then built again, and `run` is called only if it still has a button with the same `label`
        and `about`. So leave out facts that change by themselves. `prompt` labels a text field that starts with `text`.
        """
        facts: dict[str, Cell] = {"Object": about} if isinstance(about, str) else dict(about)
        action_id = self._offer(label, facts, lambda click: run(click.text))
        return Action(action_id, label, facts, confirm or f"{label}?", prompt, tone, text)

    def record_action(
        self, label: str, run: Callable[[str, str], Awaitable[object]], *, about: Mapping[str, Cell], confirm: str
    ) -> Action:
        """Like `action`, but the dialog asks for the key and the value of a record, and `run` gets both."""
        action_id = self._offer(label, about, lambda click: run(click.key, click.text))
        return Action(action_id, label, dict(about), confirm, "Value", has_key=True)

    def bulk_action[T](
        self,
        label: str,
        run: Callable[[list[T]], Awaitable[Note]],
        rows: Sequence[tuple[str, T]],
        *,
        about: Mapping[str, Cell],
        confirm: str,
        tone: Tone = "",
    ) -> Action:
        """Returns a button for `Table.actions`. It acts on the rows that the table's filter leaves.

        `rows` has a unique name and an object for each row of the table; an empty name excludes the row. The dialog
        lists the names, and `run` gets the objects of those that the table still has, and no others.
        """

        async def on_click(click: Click) -> Note:
            selected = [item for name, item in rows if name and name in click.rows]
            if not selected:
                raise Problem(409, "nothing was done, because the table has none of these rows; look at its new state")
            outcome = await run(selected)
            if gone := len(click.rows) - len(selected):
                return Note([outcome.text, f"{gone:,} had already left the table."], outcome.tone)
            return outcome

        action_id = self._offer(label, about, on_click)
        return Action(action_id, label, dict(about), confirm, tone=tone, rows=[name for name, _ in rows])

    def _offer(self, label: str, about: Mapping[str, Cell], on_click: Callable[[Click], Awaitable[object]]) -> str:
        """Returns the id of a new button. It is a digest of what the dialog shows, so it cannot mean anything else."""
        action_id = hashlib.sha256(msgspec.json.encode((label, about))).hexdigest()[:24]
        self.offered[action_id] = on_click
        return action_id

    @property
    def outcome_wait_s(self) -> float:
        """How long an action may wait for its outcome."""
        return OUTCOME_WAIT_S

    async def wait_for[T](self, read_outcome: Callable[[], Awaitable[T | None]]) -> T | None:
        """Calls `read_outcome` until it returns a result. Returns None if there is none within `outcome_wait_s`."""
        return await poll(self.process.clock, read_outcome, self.outcome_wait_s)

    async def call(self, name: str, operation: str, /, *, region: str = account.REGION, **parameters: Any) -> Any:
        """Calls an operation of the AWS service `name`, with parameters and a result as in boto3. Raises AwsError."""
        aws_service = next(candidate for candidate in self.context.gateway.aws if candidate.name == name)
        if not aws_service.validates:
            protocols.require().check_parameters(name, operation, parameters)
        response = await aws_service.invoke(self.build_call(name, operation, region, **parameters))
        if response and any(response.get(field) for field in _CONTINUATION_FIELDS):
            self.omissions.add(f"Only one page of the results of {operation} is shown. The AWS CLI lists all.")
        return response

    def limit[T](self, items: Sequence[T], count_max: int, description: str) -> Sequence[T]:
        """Returns the first `count_max` items. If there are more, the page says so, with `description` as their name."""
        if len(items) > count_max:
            self.omissions.add(f"Only {count_max:,} {description} are shown.")
        return items[:count_max]

    def has_route(self, path: str) -> bool:
        """Returns whether this gateway serves `path`. The server of `sixfold run --port` has few routes."""
        return any(route.path == path for route in self._request.app.routes)

    async def get(self, path: str) -> bytes:
        """Returns the body of a GET route of the gateway. Raises Problem."""
        return await self._send_request("GET", path, b"", {})

    async def post(self, path: str, body: bytes, headers: Mapping[str, str]) -> bytes:
        """Sends `body` to a POST route of the gateway, and returns the response's body. Raises Problem."""
        return await self._send_request("POST", path, body, headers)

    async def _send_request(self, method: str, path: str, body: bytes, headers: Mapping[str, str]) -> bytes:
        parts: list[bytes] = []

        async def receive() -> Message:
            return {"type": "http.request", "body": body}

        async def send(message: Message) -> None:
            if message.get("status", 200) != 200:
                raise Problem(message["status"], f"{method} {path[:200]} failed")
            parts.append(message.get("body", b""))

        scope_keys = ("type", "scheme", "client", "server", "principal", "app")
        scope = {name: self._request.scope[name] for name in scope_keys}
        # From version 2.4 on, a streaming response does not read `receive` until the client disconnects.
        scope |= {"asgi": {"spec_version": "2.4"}, "method": method, "path": path, "query_string": b""}
        scope |= {"headers": Headers(headers).raw, "aws_region": account.REGION}
        await self._request.app.router(scope, receive, send)
        return b"".join(parts)

    async def require(
        self, action: str, resource: str = "*", tags: Tags = (), context: Mapping[str, tuple[str, ...]] | None = None
    ) -> None:
        """Raises AwsError unless the caller's policies allow `action` on a resource with `tags`. Audits a denial."""
        if self.is_operator:
            return
        if not self.context.gateway.authorizers:
            raise AwsError("AccessDenied", "without the capability iam, only the operator has permissions")
        for authorizer in self._open_authorizers(action):
            await authorizer.authorize(resource, tags=tags, context=context)

    async def is_allowed(
        self, action: str, resource: str = "*", tags: Tags = (), context: Mapping[str, tuple[str, ...]] | None = None
    ) -> bool:
        """Returns whether the caller's policies allow `action` on a resource with `tags`.

        Use it to choose what to show. The API checks each call again.
        """
        if self.is_operator:
            return True
        question = repr((action, resource, tags, context))
        if question not in self._verdicts:
            verdicts = [
                await authorizer.is_allowed(resource, tags=tags, context=context)
                for authorizer in self._open_authorizers(action)
            ]
            self._verdicts[question] = bool(verdicts) and all(verdicts)
        return self._verdicts[question]

    def _open_authorizers(self, action: str) -> list[Authorizer]:
        name, _, operation = action.partition(":")
        call = self.build_call(name, operation)
        return [open_authorizer(call) for open_authorizer in self.context.gateway.authorizers]

    async def is_offered(self, panel: Panel) -> bool:
        """Returns whether a panel is in the caller's menu."""
        return self.is_operator or (
            panel.permission is not None and await self.is_allowed(panel.permission, panel.resource)
        )

    def build_call(self, name: str, operation: str, region: str = account.REGION, /, **parameters: Any) -> Call:
        """Builds an AWS API call for the signed-in user, but does not execute it. `name` is the AWS service."""
        client = self._request.client
        has_tls = is_tls(self._request.scope)
        address = client.host if client else ""
        return Call(
            str(uuid.uuid4()), name, operation, parameters, self.principal, address, "dashboard", region, has_tls
        )
