"""REST API of the schema registry at `/registry`. Source: Confluent Schema Registry API Reference.

A subject can contain slashes, so routes with more path elements after the subject come first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from sixfold import publisher
from sixfold.bus.base import RecordTooLargeError
from sixfold.gateway import Gateway, Route
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold.schema_registry.settings import CREDENTIAL_KIND
from sixfold_events.types.schema_registry import SchemaRegistered, SubjectVersion
from sixfold_functions.schema_registry import errors
from sixfold_functions.schema_registry import subjects as subject_rules
from sixfold_functions.schema_registry.errors import RejectedError
from sixfold_functions.schema_registry.subjects import GLOBAL, Decision, RegistryState
from sixfold_functions.schema_registry.topics import SCHEMA_BYTES_MAX, TOPIC

# Responses, in the format of Confluent's API.


def list_subjects(state: RegistryState, prefix: str, *, deleted: bool, deleted_only: bool) -> list[str]:
    """Returns the names of the subjects that start with `prefix`.

    With `deleted`, includes soft-deleted subjects. With `deleted_only`, returns only these.
    """
    active = set(state.names())
    names = [name for name in state.names(deleted=deleted or deleted_only) if not deleted_only or name not in active]
    return [name for name in names if name.startswith(prefix)]


def format_version(state: RegistryState, subject: str, subject_version: SubjectVersion) -> dict[str, Any]:
    """Returns the response for a version of a subject, with its schema."""
    schema = state.schemas[subject_version.schema_id]
    return {
        "subject": subject,
        "version": subject_version.version,
        **format_schema(schema),
        **({"deleted": True} if subject_version.deleted else {}),
    }


def get_by_id(state: RegistryState, schema_id: str) -> SchemaRegistered:
    """Returns the schema with this id. Raises RejectedError if it does not exist."""
    registered = state.find_schema(int(schema_id)) if schema_id.isdecimal() and len(schema_id) <= 10 else None
    if registered is None:
        raise errors.schema_not_found_error(schema_id)
    return registered


def get_by_guid(state: RegistryState, guid: str) -> SchemaRegistered:
    """Returns the schema with this GUID. Raises RejectedError if it does not exist."""
    schema_id = state.find_id(guid.lower())
    registered = state.find_schema(schema_id) if schema_id is not None else None
    if registered is None:
        raise errors.schema_not_found_error(guid)
    return registered


def format_schema(registered: SchemaRegistered) -> dict[str, Any]:
    """Returns the API's JSON response for the schema `registered`. The response does not list the schema's subjects."""
    return {
        "id": registered.schema_id,
        "guid": registered.guid,
        "schemaType": registered.schema_type,
        "schema": registered.schema,
        **({"references": registered.references} if registered.references else {}),
    }


# Requests and responses.

CONTENT_TYPE = "application/vnd.schemaregistry.v1+json"
NUMBER_MAX = 2**31 - 1


class ApiRequest:
    """A request to the registry's REST API."""

    def __init__(self, request: Request, body: Mapping[str, Any]) -> None:
        self.body = body
        self._path: Mapping[str, Any] = request.path_params
        self._query = request.query_params
        self.subject = self.get_path_param("subject") or GLOBAL

    def get_path_param(self, name: str) -> str:
        """Returns a path parameter; an empty string if the path has none with this name."""
        return str(self._path.get(name, ""))

    def get_flag(self, *names: str) -> bool:
        """Returns whether one of these query parameters is `true` or `True`."""
        return any(self._query.get(name, "").lower() == "true" for name in names)

    def get_text(self, name: str) -> str:
        """Returns a query parameter; an empty string if it is missing."""
        return self._query.get(name, "")

    def get_number(self, name: str, default: int) -> int:
        """Returns a query parameter as an integer. Raises RejectedError if it is not a number."""
        text = self._query.get(name, "")
        try:
            return max(-1, min(int(text), NUMBER_MAX)) if text else default
        except ValueError:
            raise RejectedError(400, f"{name}: expected a number, found {text!r}") from None

    def paginate[T](self, items: Sequence[T]) -> list[T]:
        """Returns the items that the query parameters `offset` and `limit` select. A negative limit means no limit."""
        offset = max(0, self.get_number("offset", 0))
        limit = self.get_number("limit", -1)
        return list(items[offset : offset + limit] if limit >= 0 else items[offset:])


Handler = Callable[[ApiRequest], Awaitable[Any]]


def create_endpoint(handlers: Mapping[str, Handler]) -> Callable[[Request], Awaitable[Response]]:
    """Creates the HTTP endpoint of a path. `handlers` has a handler for each method.

    Errors are returned in the format of Confluent's API.
    """

    async def handle(request: Request) -> Response:
        method = "GET" if request.method == "HEAD" else request.method  # Starlette adds HEAD to each route with GET
        try:
            body = await handlers[method](ApiRequest(request, await _read_body(request)))
        except RejectedError as rejected:
            return _build_response({"error_code": rejected.code, "message": str(rejected)}, rejected.status)
        return body if isinstance(body, Response) else _build_response(body, 200)

    return handle


def _respond_with(body: Any) -> Handler:
    """Returns the handler of a request whose response is always `body`."""

    async def handle(_request: ApiRequest) -> Any:
        return body

    return handle


async def _read_body(request: Request) -> Mapping[str, Any]:
    if request.method not in ("POST", "PUT"):
        return {}
    try:
        body = msgspec.json.decode(await request.body())
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RejectedError(400, f"the body is not JSON: {error}") from error
    if not isinstance(body, dict):
        raise RejectedError(400, "expected a JSON object")
    return body


def _build_response(body: Any, status: int) -> Response:
    return Response(msgspec.json.encode(body), status_code=status, media_type=CONTENT_TYPE)


PREFIX = "/registry"
API_VERSION = "8.0.0"
"""Version of Confluent's registry that is reported to clients: the first one with GUIDs."""
_NO_OTHER_SETTINGS = ("compatibilityGroup", "defaultMetadata", "overrideMetadata", "defaultRuleSet", "overrideRuleSet")


def routes(gateway: Gateway) -> Sequence[Route]:
    """Returns the routes of the registry. Its topic is read when the first request arrives."""
    api = _Api(Store(gateway.process))
    gateway.on_stop.append(api.store.close)
    return [
        Route(
            path=PREFIX + path,
            endpoint=create_endpoint(handlers),
            methods=tuple(handlers),
            allow=("operator", CREDENTIAL_KIND),
            body_bytes_max=2 * SCHEMA_BYTES_MAX,
        )
        for path, handlers in api.build_routes().items()
    ]


class _Api:
    """Handlers for the requests to the registry's REST API."""

    def __init__(self, store: Store) -> None:
        self.store = store

    def build_routes(self) -> Mapping[str, Mapping[str, Handler]]:
        """Returns the handlers by path and method."""
        subject = "/subjects/{subject:path}"
        config = {"GET": self.get_compatibility_level, "PUT": self.set_level, "DELETE": self.unset_level}
        mode = {"GET": self.mode, "PUT": self.set_mode, "DELETE": self.unset_mode}
        return {
            "/": {"GET": _respond_with({})},
            "/subjects": {"GET": self.list_subjects},
            f"{subject}/versions/{{version}}/schema": {"GET": self.get_version_schema},
            f"{subject}/versions/{{version}}/referencedby": {"GET": self.list_referenced_by},
            f"{subject}/versions/{{version}}": {"GET": self.version, "DELETE": self.delete_version},
            f"{subject}/versions": {"GET": self.versions, "POST": self.register},
            subject: {"POST": self.lookup, "DELETE": self.delete_subject},
            "/schemas": {"GET": self.schemas},
            "/schemas/types": {"GET": _respond_with(subject_rules.SCHEMA_TYPES)},
            "/schemas/ids/{id}": {"GET": self.get_schema},
            "/schemas/ids/{id}/schema": {"GET": self.get_schema_text},
            "/schemas/ids/{id}/subjects": {"GET": self.list_schema_subjects},
            "/schemas/ids/{id}/versions": {"GET": self.list_schema_versions},
            "/schemas/guids/{guid}": {"GET": self.get_schema_by_guid},
            "/schemas/guids/{guid}/ids": {"GET": self.list_ids_by_guid},
            f"/compatibility{subject}/versions/{{version}}": {"POST": self.check_compatibility},
            f"/compatibility{subject}/versions": {"POST": self.check_compatibility},
            "/config": config,
            "/config/{subject:path}": config,
            "/mode": mode,
            "/mode/{subject:path}": mode,
            "/contexts": {"GET": _respond_with(["."])},
            "/v1/metadata/id": {
                "GET": _respond_with(
                    {"id": "sixfold", "scope": {"path": [], "clusters": {"schema-registry-cluster": "sixfold"}}}
                )
            },
            "/v1/metadata/version": {"GET": _respond_with({"version": API_VERSION, "commitId": ""})},
        }

    async def list_subjects(self, request: ApiRequest) -> Any:
        names = list_subjects(
            await self.store.read(),
            request.get_text("subjectPrefix").removeprefix(":*:"),
            deleted=request.get_flag("deleted"),
            deleted_only=request.get_flag("deletedOnly", "deleted_only"),
        )
        return request.paginate(names)

    async def versions(self, request: ApiRequest) -> Any:
        """Lists the version numbers of a subject. `deleted` includes soft-deleted ones; `deletedOnly` lists only these."""
        state = await self.store.read()
        deleted_only = request.get_flag("deletedOnly", "deleted_only")
        versions = state.versions(request.subject, deleted=request.get_flag("deleted") or deleted_only)
        numbers = [version.version for version in versions if version.deleted or not deleted_only]
        if not numbers:
            raise errors.subject_not_found_error(request.subject)
        return request.paginate(numbers)

    async def version(self, request: ApiRequest) -> Any:
        state = await self.store.read()
        subject_version = subject_rules.get_version(
            state, request.subject, request.get_path_param("version"), deleted=request.get_flag("deleted")
        )
        return format_version(state, request.subject, subject_version)

    async def get_version_schema(self, request: ApiRequest) -> Any:
        body = await self.version(request)
        return Response(body["schema"], media_type=CONTENT_TYPE)

    async def list_referenced_by(self, request: ApiRequest) -> Any:
        body = await self.version(request)
        return (await self.store.read()).list_referrers(body["subject"], body["version"])

    async def register(self, request: ApiRequest) -> Any:
        return await self.store.write(
            lambda state, now: subject_rules.register(
                state, request.subject, subject_rules.parse_schema(state, request.body), now
            )
        )

    async def lookup(self, request: ApiRequest) -> Any:
        """Returns the version of a subject that has the request's schema."""
        state = await self.store.read()
        candidate = subject_rules.parse_schema(state, request.body)
        deleted = request.get_flag("deleted")
        if not state.versions(request.subject, deleted=deleted):
            raise errors.subject_not_found_error(request.subject)
        subject_version = subject_rules.find(state, request.subject, candidate, deleted=deleted)
        if subject_version is None:
            raise errors.schema_not_found_error()
        return format_version(state, request.subject, subject_version)

    async def delete_subject(self, request: ApiRequest) -> Any:
        permanent = request.get_flag("permanent")
        return await self.store.write(
            lambda state, now: subject_rules.delete_subject(state, request.subject, now, permanent=permanent)
        )

    async def delete_version(self, request: ApiRequest) -> Any:
        version = request.get_path_param("version")
        permanent = request.get_flag("permanent")
        return await self.store.write(
            lambda state, now: subject_rules.delete_version(state, request.subject, version, now, permanent=permanent)
        )

    async def schemas(self, request: ApiRequest) -> Any:
        """Lists all versions of the subjects with a prefix; with `latestOnly`, only the latest of each."""
        state = await self.store.read()
        prefix = request.get_text("subjectPrefix").removeprefix(":*:")
        deleted = request.get_flag("deleted")
        responses = []
        for name in list_subjects(state, prefix, deleted=deleted, deleted_only=False):
            versions = state.versions(name, deleted=deleted)
            selected = versions[-1:] if request.get_flag("latestOnly") else versions
            responses += [format_version(state, name, version) for version in selected]
        return request.paginate(responses)

    async def get_schema(self, request: ApiRequest) -> Any:
        return format_schema(get_by_id(await self.store.read(), request.get_path_param("id")))

    async def get_schema_text(self, request: ApiRequest) -> Any:
        registered = get_by_id(await self.store.read(), request.get_path_param("id"))
        return Response(registered.schema, media_type=CONTENT_TYPE)

    async def list_schema_subjects(self, request: ApiRequest) -> Any:
        return list(dict.fromkeys(use["subject"] for use in await self.list_schema_versions(request)))

    async def list_schema_versions(self, request: ApiRequest) -> Any:
        state = await self.store.read()
        registered = get_by_id(state, request.get_path_param("id"))
        uses = state.uses(registered.schema_id, deleted=request.get_flag("deleted"))
        return [{"subject": subject, "version": version} for subject, version in uses]

    async def get_schema_by_guid(self, request: ApiRequest) -> Any:
        return format_schema(get_by_guid(await self.store.read(), request.get_path_param("guid")))

    async def list_ids_by_guid(self, request: ApiRequest) -> Any:
        registered = get_by_guid(await self.store.read(), request.get_path_param("guid"))
        return [{"context": ".", "id": registered.schema_id}]

    async def check_compatibility(self, request: ApiRequest) -> Any:
        """Returns whether a schema is compatible as the next version of a subject; with `verbose`, also why not.

        Without a version in the path, the compatibility level determines the versions to compare it with.
        """
        state = await self.store.read()
        candidate = subject_rules.parse_schema(state, request.body)
        version = request.get_path_param("version")
        # As at Confluent, each schema is compatible with the latest version of a subject that has none.
        is_first = version in subject_rules.LATEST and not state.versions(request.subject)
        against = [subject_rules.get_version(state, request.subject, version)] if version and not is_first else None
        violations = subject_rules.find_violations(state, request.subject, candidate, against)
        return {"is_compatible": not violations, **({"messages": violations} if request.get_flag("verbose") else {})}

    async def get_compatibility_level(self, request: ApiRequest) -> Any:
        """Returns the compatibility level of a subject. If it has none, `defaultToGlobal` selects the global one."""
        state = await self.store.read()
        needs_own = request.subject != GLOBAL and not request.get_flag("defaultToGlobal")
        if needs_own and not subject_rules.get_own_setting(state, request.subject, "compatibility"):
            raise errors.no_compatibility_error(request.subject)
        return {"compatibilityLevel": state.resolve_level(request.subject).value}

    async def set_level(self, request: ApiRequest) -> Any:
        subject_rules.check_settings(request.body, _NO_OTHER_SETTINGS)
        level = request.body.get("compatibility")
        return await self.store.write(lambda state, now: subject_rules.set_level(state, request.subject, level, now))

    async def unset_level(self, request: ApiRequest) -> Any:
        return await self.store.write(lambda state, now: subject_rules.unset_level(state, request.subject, now))

    async def mode(self, request: ApiRequest) -> Any:
        """Returns the mode of a subject. If it has none, `defaultToGlobal` selects the global one."""
        state = await self.store.read()
        needs_own = request.subject != GLOBAL and not request.get_flag("defaultToGlobal")
        if needs_own and not subject_rules.get_own_setting(state, request.subject, "mode"):
            raise errors.no_mode_error(request.subject)
        return {"mode": state.mode(request.subject)}

    async def set_mode(self, request: ApiRequest) -> Any:
        mode = request.body.get("mode")
        force = request.get_flag("force")
        return await self.store.write(
            lambda state, now: subject_rules.set_mode(state, request.subject, mode, now, force=force)
        )

    async def unset_mode(self, request: ApiRequest) -> Any:
        return await self.store.write(lambda state, now: subject_rules.unset_mode(state, request.subject, now))


# The registry's topic. Other gateways write to it at the same time.

Decide = Callable[[RegistryState, int], Decision]


class Store:
    """Reads and writes the registry's state for one gateway process."""

    def __init__(self, process: Process) -> None:
        self._clock = process.clock
        self._state = RegistryState()
        self._view = process.create_topic_view(TOPIC, self._state.apply)
        self._publisher = publisher.Publisher(process.require_bus(), source="/registry", clock=process.clock)
        self._write_lock = asyncio.Lock()

    async def read(self) -> RegistryState:
        """Returns the schema registry's state, including all changes that were written before this call."""
        await self._view.catch_up()
        if self._state.shadowed:
            await self.write(lambda _state, _now_ms: Decision((), None))
        return self._state

    async def write(self, decide: Decide) -> object:
        """Calls `decide(state, now_ms)`, stores the resulting events durably, and returns the decision's response.

        Calls `decide` again if another gateway has changed the subject at the same time. Raises RejectedError, and
        writes nothing, if `decide` raises this error or if a record is too large.
        """
        async with self._write_lock:
            await self._view.catch_up()
            while True:
                self._state.rejected.clear()
                decision = decide(self._state, clocks.now_ms(self._clock))
                events = (*self._state.shadowed.values(), *decision.events)
                if events:
                    try:
                        await self._publisher.publish(*events)
                    except RecordTooLargeError as error:
                        raise errors.invalid_schema_error(f"the schema is too large: {error}") from error
                    await self._view.catch_up()
                if not any(event in self._state.rejected for event in decision.events):
                    if self._state.shadowed:  # compaction may come before the next request
                        await self._publisher.publish(*self._state.shadowed.values())
                    return decision.response
                # Another gateway has changed the subject in the meantime, so decide again with the new state.

    async def close(self) -> None:
        """Stops reading the topic in which the registry stores its schemas."""
        await self._view.close()
