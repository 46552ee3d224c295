"""Answers the requests below `/dashboard/`: the page's files, sessions, live pages and actions.

The session is a bearer token that the page keeps for its browser tab. A cookie is not used, because browsers send
cookies to all ports of a host, and deployed applications listen on the same host. Source of the format of live updates:
HTML Living Standard, "Server-sent events".
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gzip
import hashlib
import secrets
import weakref
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from sixfold import errors
from sixfold.dashboard import panels, tokens
from sixfold.dashboard.blocks import Note, Page
from sixfold.dashboard.panel import TEXT_CHARS_MAX, Click, Panel, View, load_panels
from sixfold.files import private_files
from sixfold.gateway import auth, problems
from sixfold.gateway.aws import account
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.dashboard_routes import DashboardContext
from sixfold.gateway.problems import Problem
from sixfold.network import sigv4
from sixfold.network.credentials import Principal
from sixfold.supervisor import control

STREAMS_MAX = 64
STREAMS_OF_CALLER_MAX = 8
"""Maximum number of live pages in one gateway process: in total, and for one caller. Only visible tabs count."""
BUILDS_OF_CALLER_MAX = 4
"""Maximum number of pages that are built for one caller at a time. Further pages wait. The operator has no limit."""
REVOKED_PER_CALLER_MAX = 1000
"""Maximum number of one caller's used tickets that have not expired. The same limit applies to closed sessions."""
PAGE_TIMEOUT_S = 30.0
"""Timeout for building a page."""
PEOPLE = ("operator", "user", "role", "federated")
POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
_HEADERS = {
    "Content-Security-Policy": POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
}
_STATIC = Path(__file__).with_name("static")
_MEDIA_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
_GROUPS = ("", "Events", "Storage", "Delivery", "Security")
"""Order of the menu. Other groups follow."""


class _File(NamedTuple):
    content: bytes
    compressed: bytes
    etag: str


@functools.cache
def _read(path: Path) -> _File:
    content = path.read_bytes()
    return _File(content, gzip.compress(content, 6, mtime=0), f'W/"{hashlib.sha256(content).hexdigest()[:16]}"')


class Dashboard:
    """Serves the dashboard. Each gateway creates one instance at the first request."""

    def __init__(self, context: DashboardContext) -> None:
        self._context = context
        self._process = context.gateway.process
        self._files = {
            path.relative_to(_STATIC).as_posix(): path for path in _STATIC.rglob("*") if path.suffix in _MEDIA_TYPES
        }
        self._revoked_dir = self._process.data_dir / control.DIRECTORY / "dashboard"
        """A directory with a file for each used ticket and closed session. All gateways of a machine share it."""
        self._streams: list[str] = []
        self._builds = weakref.WeakValueDictionary[str, asyncio.Semaphore]()

    @functools.cached_property
    def _panels(self) -> dict[str, Panel]:
        all_panels = [*panels.PANELS, *load_panels(self._context.catalog)]
        all_panels.insert(0, panels.build_overview(tuple(all_panels)))
        groups = list(dict.fromkeys((*_GROUPS, *(panel.group for panel in all_panels))))
        all_panels.sort(key=lambda panel: (groups.index(panel.group), panel.order))
        return {panel.name: panel for panel in all_panels}

    async def handle(self, request: Request) -> Response:
        """Answers a request for `/dashboard/<path>`."""
        try:
            with _translate_errors():
                response = await self._route(request)
        except Problem as problem:
            response = problems.to_response(problem)
        response.headers.update(_HEADERS)
        response.headers.setdefault("Cache-Control", "no-store")
        return response

    async def _route(self, request: Request) -> Response:
        match request.method, request.path_params["path"].split("/"):
            case "POST", ["api", "session"]:
                return await self._sign_in(request)
            case "GET", ["api", "session"]:
                await self._authenticate(request, "session")
                return _build_json_response(await self._build_menu(View(self._context, request, {})))
            case "DELETE", ["api", "session"]:
                self._revoke(request, (await self._authenticate(request, "session"))[0])
                return Response(status_code=204)
            case "GET", ["api", "pages", name]:
                return await self._watch(request, name)
            case "POST", ["api", "pages", name]:
                return await self._act(request, name)
            case "GET" | "HEAD", _ if path := self._files.get(request.path_params["path"] or "index.html"):
                return _serve_file(request, path)
        raise Problem(404, "the dashboard has nothing at this address; open /dashboard/")

    # Sessions.

    async def _authenticate(self, request: Request, purpose: tokens.Purpose) -> tuple[tokens.Claims, str]:
        """Checks the request's token, and stores the authenticated caller in the request.

        Returns the token's claims, and the secret with which the token was signed.
        """
        token = auth.parse_basic_auth(request.headers.get("authorization", ""))[1]
        claims = tokens.parse(token)
        credential = None
        if claims is not None and claims.purpose == purpose and claims.is_current(self._process.clock.now()):
            try:
                credential = await self._context.signer(claims.access_key, claims.session_token or None)
            except sigv4.SignatureError as error:
                if error.status >= 500:
                    raise Problem(503, str(error)) from None
        if (
            claims is None
            or credential is None
            or not tokens.is_signed(token, credential[0])
            or credential[1].kind not in PEOPLE
        ):
            cause = "the access key or its secret is not valid here"
            if claims is not None and not claims.is_current(self._process.clock.now()):
                cause = f"the {purpose} has expired, or the clocks differ"
            advice = "sign in again. If AWS_ACCESS_KEY_ID is for another system, use `sixfold dashboard --operator`"
            raise Problem(401, f"{cause}; {advice}")
        if (self._revoked_dir / f"{_format_revocation_prefix(credential[1], purpose)}{claims.id}").exists():
            raise Problem(401, f"the {purpose} was used up; sign in again")
        request.scope["principal"] = credential[1]
        return claims, credential[0]

    async def _sign_in(self, request: Request) -> Response:
        ticket, secret = await self._authenticate(request, "ticket")
        if not self._revoke(request, ticket):
            raise Problem(401, "the ticket was used up; sign in again")
        for callback in self._context.gateway.on_signed:
            await callback(request.scope["principal"], "dashboard", account.REGION)
        now_s = int(self._process.clock.now())
        session = msgspec.structs.replace(ticket, purpose="session", id=secrets.token_hex(16), signed_s=now_s)
        return _build_json_response({"token": tokens.sign(session, secret)})

    def _revoke(self, request: Request, claims: tokens.Claims) -> bool:
        """Revokes a token. Returns False if it was already revoked."""
        private_files.make_directory(self._revoked_dir)
        prefix = _format_revocation_prefix(request.scope["principal"], claims.purpose)
        count = 0
        expired_s = self._process.clock.now() - tokens.LIFETIME_S[claims.purpose] - tokens.AHEAD_S
        for path in self._revoked_dir.glob(f"{prefix}*"):
            with contextlib.suppress(FileNotFoundError):
                if path.stat().st_mtime < expired_s:
                    path.unlink()
                else:
                    count += 1
        if count >= REVOKED_PER_CALLER_MAX:  # each owner of an access key can sign any number of tokens
            raise Problem(429, f"you have used up {count} {claims.purpose}s, which is the limit; try again later")
        try:
            (self._revoked_dir / f"{prefix}{claims.id}").touch(0o600, exist_ok=False)
        except FileExistsError:
            return False
        return True

    # Pages.

    async def _build(self, request: Request, name: str) -> tuple[View, Page]:
        """Authenticates the request, and builds the page of the panel `name`.

        Each update of a live page authenticates again. So the updates end when the session is no longer valid.
        """
        await self._authenticate(request, "session")
        view = View(self._context, request, request.query_params)
        panel = self._panels.get(name)
        if panel is None:
            raise Problem(404, f"there is no panel {name[:64]!r}; choose one from the menu")
        if panel.permission is None and name != panels.OVERVIEW and not view.is_operator:
            raise Problem(403, f"{panel.title} is for the operator, and you are {_describe_caller(view)}")
        build_slots = self._builds.setdefault(
            _format_caller_key(view.principal), asyncio.Semaphore(BUILDS_OF_CALLER_MAX)
        )
        async with asyncio.timeout(PAGE_TIMEOUT_S), contextlib.nullcontext() if view.is_operator else build_slots:
            page = await panel.show(view)
        page.blocks = [*page.blocks, *(Note(omission) for omission in sorted(view.omissions))]
        return view, page

    async def _build_menu(self, view: View) -> dict[str, object]:
        offered = [
            panel for panel in self._panels.values() if panel.name == panels.OVERVIEW or await view.is_offered(panel)
        ]
        menu = [{"panel": panel.name, "text": panel.title, "group": panel.group} for panel in offered]
        return {"user": _describe_caller(view), "menu": menu}

    async def _watch(self, request: Request, name: str) -> Response:
        view, page = await self._build(request, name)
        first = b"data: %b\n\n" % msgspec.json.encode(await self._build_menu(view))
        caller = _format_caller_key(view.principal)

        async def stream_events() -> AsyncIterator[bytes]:
            yield first
            if len(self._streams) >= STREAMS_MAX or self._streams.count(caller) >= STREAMS_OF_CALLER_MAX:
                page.refresh_s = None
            self._streams.append(caller)
            try:
                async for event in self._stream_changes(request, name, page):
                    yield event
            finally:
                self._streams.remove(caller)

        return StreamingResponse(stream_events(), media_type="text/event-stream", headers={"X-Accel-Buffering": "no"})

    async def _stream_changes(self, request: Request, name: str, page: Page) -> AsyncIterator[bytes]:
        """Yields `page` as a server-sent event, and another event whenever the page has changed.

        Unchanged blocks are sent as null. An error ends the stream. The browser then repeats its request, and gets the
        error as the response.
        """
        sent: list[bytes] = []
        sent_head = b""
        while True:
            blocks = [msgspec.json.encode(block) for block in page.blocks]
            head = msgspec.json.encode(msgspec.structs.replace(page, blocks=()))
            if (head, blocks) == (sent_head, sent):
                yield b":\n\n"  # proxies close silent connections
            else:
                changed = (
                    b"null" if sent[index : index + 1] == [block] else block for index, block in enumerate(blocks)
                )
                yield b'data: {"page":%b,"blocks":[%b]}\n\n' % (head, b",".join(changed))
                sent_head = head
                sent = blocks
            if page.refresh_s is None:
                return
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._process.stopping.wait(), page.refresh_s)
                return
            try:
                _, page = await self._build(request, name)
            except AwsError, errors.SixfoldError, TimeoutError:
                return

    async def _act(self, request: Request, name: str) -> Response:
        await self._authenticate(request, "session")
        try:
            click = msgspec.json.decode(await request.body(), type=Click)
        except (msgspec.DecodeError, UnicodeError) as error:
            expected = f'JSON like {{"action": "ID"}}, with a text of at most {TEXT_CHARS_MAX:,} characters'
            raise Problem(400, f"expected {expected}: {error}") from None
        view, _ = await self._build(request, name)
        if click.action not in view.offered:
            raise Problem(409, "nothing was done, because the page no longer offers this; look at its new state")
        try:
            outcome = await view.offered[click.action](click)
        finally:
            self._context.attention.expire()
        if not isinstance(outcome, Note):
            outcome = Note(outcome if isinstance(outcome, str) else "", "good")
        return _build_json_response({"message": outcome.text, "tone": outcome.tone})


def _describe_caller(view: View) -> str:
    return "operator" if view.is_operator else f"{view.principal.kind} {view.principal.name}"


def _format_caller_key(principal: Principal) -> str:
    """Returns the key under which a caller's usage is counted for the dashboard's limits.

    Names that callers can choose, such as session names, are left out. So a new name does not avoid a limit.
    """
    return f"{principal.kind} {principal.name.partition('/')[0] if principal.kind in ('role', 'user') else ''}"


def _format_revocation_prefix(principal: Principal, purpose: tokens.Purpose) -> str:
    """Returns a file name prefix for the caller `principal`. Files with this prefix mark revoked dashboard tokens."""
    return f"{purpose}-{hashlib.sha256(_format_caller_key(principal).encode()).hexdigest()[:16]}-"


@contextlib.contextmanager
def _translate_errors() -> Iterator[None]:
    """A context manager that converts AwsError, SixfoldError and TimeoutError to an HTTP error (`Problem`)."""
    try:
        yield
    except AwsError as error:
        statuses = {"AccessDenied": 403, "NotFound": 404, "DoesNotExist": 404, "NoSuch": 404, "Unavailable": 503}
        status = next((status for part, status in statuses.items() if part in error.code), 409)
        raise Problem(status, error.message or error.code) from None
    except (errors.SixfoldError, TimeoutError) as error:
        problem = problems.from_exception(error)
        raise (Problem(409, str(error)) if problem.status == 500 else problem) from None


def _serve_file(request: Request, path: Path) -> Response:
    static_file = _read(path)
    headers = {"ETag": static_file.etag, "Cache-Control": "no-cache", "Vary": "Accept-Encoding"}
    if request.headers.get("if-none-match") == static_file.etag:
        return Response(status_code=304, headers=headers)
    if "gzip" in request.headers.get("accept-encoding", ""):
        return Response(static_file.compressed, 200, {**headers, "Content-Encoding": "gzip"}, _MEDIA_TYPES[path.suffix])
    return Response(static_file.content, 200, headers, _MEDIA_TYPES[path.suffix])


def _build_json_response(content: object) -> Response:
    return Response(msgspec.json.encode(content), media_type="application/json")
