"""REST API of the schema registry at `/registry`. Source: Confluent Schema Registry API Reference.

A subject can contain slashes, so routes with more path elements after the subject come first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, TypeVar

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from sixfold import clock as clocks
from sixfold import publisher
from sixfold.bus.base import RecordTooLargeError
from sixfold.gateway import Gateway, Route
from sixfold.process import Process
from sixfold_events.types.schema_registry import SchemaRegistered, SubjectVersion
from sixfold_functions.schema_registry import errors
from sixfold_functions.schema_registry import subjects as subject_rules
from sixfold_functions.schema_registry.errors import RefusedError
from sixfold_functions.schema_registry.subjects import GLOBAL, Decision, State
from sixfold_functions.schema_registry.topics import SCHEMA_BYTES_MAX, TOPIC

# Responses, in the format of Confluent's API.

T = TypeVar("T")


def page(items: Sequence[T], offset: int, limit: int) -> list[T]:
    """Returns at most `limit` items from `offset` on. A negative limit means no limit."""
    return list(items[offset : offset + limit] if limit >= 0 else items[offset:])


def subjects(state: State, prefix: str, *, deleted: bool, deleted_only: bool) -> list[str]:
    """Returns the names of the subjects that start with `prefix`.

    With `deleted`, includes soft-deleted subjects. With `deleted_only`, returns only these.
    """
    active = set(state.names())
    names = [name for name in state.names(deleted=deleted or deleted_only) if not deleted_only or name not in active]
    return [name for name in names if name.startswith(prefix)]


def versions(state: State, subject: str, *, deleted: bool, deleted_only: bool) -> list[int]:
    """Returns the version numbers of a subject. Raises RefusedError if there are none.

    With `deleted`, includes soft-deleted versions. With `deleted_only`, returns only these.
    """
    found = state.versions(subject, deleted=deleted or deleted_only)
    numbers = [each.version for each in found if each.deleted or not deleted_only]
    if not numbers:
        raise errors.no_subject(subject)
    return numbers


def version(state: State, subject: str, found: SubjectVersion) -> dict[str, Any]:
    """Returns the response for a version of a subject, with its schema."""
    schema = state.schemas[found.schema_id]
    return {
        "subject": subject,
        "version": found.version,
        "id": found.schema_id,
        "guid": schema.guid,
        "schemaType": "AVRO",
        "schema": schema.schema,
        **({"deleted": True} if found.deleted else {}),
    }


def lookup(state: State, subject: str, sent: subject_rules.RegisterRequest, *, deleted: bool) -> dict[str, Any]:
    """Returns the response for the version of a subject that has the schema `sent`.

    Raises RefusedError if there is none.
    """
    if not state.versions(subject, deleted=deleted):
        raise errors.no_subject(subject)
    found = subject_rules.find(state, subject, sent, deleted=deleted)
    if found is None:
        raise errors.no_schema()
    return version(state, subject, found)


def by_id(state: State, schema_id: str) -> SchemaRegistered:
    """Returns the schema with this id. Raises RefusedError if it does not exist."""
    found = state.schema(int(schema_id)) if schema_id.isdecimal() and len(schema_id) <= 10 else None
    if found is None:
        raise errors.no_schema(schema_id)
    return found


def by_guid(state: State, guid: str) -> SchemaRegistered:
    """Returns the schema with this GUID. Raises RefusedError if it does not exist."""
    schema_id = state.id_of(guid.lower())
    found = state.schema(schema_id) if schema_id is not None else None
    if found is None:
        raise errors.no_schema(guid)
    return found


def schema(found: SchemaRegistered) -> dict[str, Any]:
    """Returns the API's JSON response for the schema `found`. The response does not list the schema's subjects."""
    return {"schema": found.schema, "schemaType": "AVRO", "id": found.schema_id, "guid": found.guid}


def every(state: State, prefix: str, *, deleted: bool, latest: bool) -> list[dict[str, Any]]:
    """Returns all versions of the subjects that start with `prefix`; with `latest`, only the latest of each."""
    found = []
    for name in subjects(state, prefix, deleted=deleted, deleted_only=False):
        numbers = state.versions(name, deleted=deleted)
        found += [version(state, name, each) for each in (numbers[-1:] if latest else numbers)]
    return found


def compatible(
    state: State,
    subject: str,
    sent: subject_rules.RegisterRequest,
    against: Sequence[SubjectVersion] | None,
    *,
    verbose: bool,
) -> dict[str, Any]:
    """Returns whether the schema `sent` is compatible as the next version of a subject.

    `against` has the versions to compare it with; if it is None, the compatibility level determines them. With
    `verbose`, the response also has the reasons if it is not compatible.
    """
    found = subject_rules.violations(state, subject, sent, against)
    return {"is_compatible": not found, **({"messages": [str(each) for each in found]} if verbose else {})}


def level(state: State, subject: str, *, default: bool) -> dict[str, Any]:
    """Returns the compatibility level that is set for a subject.

    If none is set, raises RefusedError, or returns the global level if `default` is true.
    """
    if subject != GLOBAL and not default and not subject_rules.own_setting(state, subject, "compatibility"):
        raise errors.no_compatibility(subject)
    return {"compatibilityLevel": state.level(subject).value}


def mode(state: State, subject: str, *, default: bool) -> dict[str, Any]:
    """Returns the mode that is set for a subject.

    If none is set, raises RefusedError, or returns the global mode if `default` is true.
    """
    if subject != GLOBAL and not default and not subject_rules.own_setting(state, subject, "mode"):
        raise errors.no_mode(subject)
    return {"mode": state.mode(subject)}


# Requests and responses.

CONTENT_TYPE = "application/vnd.schemaregistry.v1+json"
NUMBER_MAX = 2**31 - 1


class ApiRequest:
    """A request to the registry's REST API."""

    def __init__(self, request: Request, body: Mapping[str, Any]) -> None:
        self.body = body
        self._path: Mapping[str, Any] = request.path_params
        self._query = request.query_params

    def part(self, name: str) -> str:
        """Returns a path parameter; an empty string if the path has none with this name."""
        return str(self._path.get(name, ""))

    def flag(self, *names: str) -> bool:
        """Returns whether one of these query parameters is `true` or `True`."""
        return any(self._query.get(name, "").lower() == "true" for name in names)

    def text(self, name: str) -> str:
        """Returns a query parameter; an empty string if it is missing."""
        return self._query.get(name, "")

    def number(self, name: str, default: int) -> int:
        """Returns a query parameter as an integer. Raises RefusedError if it is not a number."""
        text = self._query.get(name, "")
        try:
            return max(-1, min(int(text), NUMBER_MAX)) if text else default
        except ValueError:
            raise RefusedError(400, f"{name}: expected a number, found {text!r}") from None


Handler = Callable[[ApiRequest], Awaitable[Any]]


def endpoint(handlers: Mapping[str, Handler]) -> Callable[[Request], Awaitable[Response]]:
    """Creates the HTTP endpoint of a path. `handlers` has a handler for each method.

    Errors are returned in the format of Confluent's API.
    """

    async def answer(request: Request) -> Response:
        method = "GET" if request.method == "HEAD" else request.method  # Starlette adds HEAD to each route with GET
        try:
            found = await handlers[method](ApiRequest(request, await _body(request)))
        except RefusedError as refused:
            return _json({"error_code": refused.code, "message": str(refused)}, refused.status)
        return found if isinstance(found, Response) else _json(found, 200)

    return answer


async def _body(request: Request) -> Mapping[str, Any]:
    if request.method not in ("POST", "PUT"):
        return {}
    try:
        body = msgspec.json.decode(await request.body())
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RefusedError(400, f"the body is not JSON: {error}") from error
    if not isinstance(body, dict):
        raise RefusedError(400, "expected a JSON object")
    return body


def _json(found: Any, status: int) -> Response:
    return Response(msgspec.json.encode(found), status_code=status, media_type=CONTENT_TYPE)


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
            endpoint=endpoint(handlers),
            methods=tuple(handlers),
            body_bytes_max=2 * SCHEMA_BYTES_MAX,
        )
        for path, handlers in api.paths().items()
    ]


class _Api:
    """Handlers for the requests to the registry's REST API."""

    def __init__(self, store: Store) -> None:
        self.store = store

    def paths(self) -> Mapping[str, Mapping[str, Handler]]:
        """Returns the handlers by path and method."""
        subject = "/subjects/{subject:path}"
        return {
            "/": {"GET": self.root},
            "/subjects": {"GET": self.subjects},
            f"{subject}/versions/{{version}}/schema": {"GET": self.version_schema},
            f"{subject}/versions/{{version}}/referencedby": {"GET": self.referenced_by},
            f"{subject}/versions/{{version}}": {"GET": self.version, "DELETE": self.delete_version},
            f"{subject}/versions": {"GET": self.versions, "POST": self.register},
            subject: {"POST": self.lookup, "DELETE": self.delete_subject},
            "/schemas": {"GET": self.schemas},
            "/schemas/types": {"GET": self.types},
            "/schemas/ids/{id}": {"GET": self.schema},
            "/schemas/ids/{id}/schema": {"GET": self.schema_text},
            "/schemas/ids/{id}/subjects": {"GET": self.schema_subjects},
            "/schemas/ids/{id}/versions": {"GET": self.schema_versions},
            "/schemas/guids/{guid}": {"GET": self.schema_of_guid},
            "/schemas/guids/{guid}/ids": {"GET": self.ids_of_guid},
            f"/compatibility{subject}/versions/{{version}}": {"POST": self.compatible_with},
            f"/compatibility{subject}/versions": {"POST": self.compatible},
            "/config": {"GET": self.level, "PUT": self.set_level, "DELETE": self.unset_level},
            "/config/{subject:path}": {"GET": self.level, "PUT": self.set_level, "DELETE": self.unset_level},
            "/mode": {"GET": self.mode, "PUT": self.set_mode, "DELETE": self.unset_mode},
            "/mode/{subject:path}": {"GET": self.mode, "PUT": self.set_mode, "DELETE": self.unset_mode},
            "/contexts": {"GET": self.contexts},
            "/v1/metadata/id": {"GET": self.metadata_id},
            "/v1/metadata/version": {"GET": self.metadata_version},
        }

    async def root(self, _asked: ApiRequest) -> Any:
        return {}

    async def types(self, _asked: ApiRequest) -> Any:
        return ["AVRO"]

    async def contexts(self, _asked: ApiRequest) -> Any:
        return ["."]

    async def metadata_id(self, _asked: ApiRequest) -> Any:
        return {"id": "sixfold", "scope": {"path": [], "clusters": {"schema-registry-cluster": "sixfold"}}}

    async def metadata_version(self, _asked: ApiRequest) -> Any:
        return {"version": API_VERSION, "commitId": ""}

    async def subjects(self, asked: ApiRequest) -> Any:
        found = subjects(
            await self.store.read(),
            asked.text("subjectPrefix").removeprefix(":*:"),
            deleted=asked.flag("deleted"),
            deleted_only=asked.flag("deletedOnly", "deleted_only"),
        )
        return page(found, max(0, asked.number("offset", 0)), asked.number("limit", -1))

    async def versions(self, asked: ApiRequest) -> Any:
        found = versions(
            await self.store.read(),
            asked.part("subject"),
            deleted=asked.flag("deleted"),
            deleted_only=asked.flag("deletedOnly", "deleted_only"),
        )
        return page(found, max(0, asked.number("offset", 0)), asked.number("limit", -1))

    async def version(self, asked: ApiRequest) -> Any:
        state, subject = await self.store.read(), asked.part("subject")
        found = subject_rules.version_of(state, subject, asked.part("version"), deleted=asked.flag("deleted"))
        return version(state, subject, found)

    async def version_schema(self, asked: ApiRequest) -> Any:
        found = await self.version(asked)
        return Response(found["schema"], media_type=CONTENT_TYPE)

    async def referenced_by(self, asked: ApiRequest) -> Any:
        await self.version(asked)
        return []

    async def register(self, asked: ApiRequest) -> Any:
        sent = subject_rules.posted(asked.body)
        return await self.store.write(
            lambda state, now: subject_rules.register(state, asked.part("subject"), sent, now)
        )

    async def lookup(self, asked: ApiRequest) -> Any:
        sent = subject_rules.posted(asked.body)
        return lookup(await self.store.read(), asked.part("subject"), sent, deleted=asked.flag("deleted"))

    async def delete_subject(self, asked: ApiRequest) -> Any:
        subject, permanent = asked.part("subject"), asked.flag("permanent")
        return await self.store.write(
            lambda state, now: subject_rules.delete_subject(state, subject, now, permanent=permanent)
        )

    async def delete_version(self, asked: ApiRequest) -> Any:
        subject, version, permanent = asked.part("subject"), asked.part("version"), asked.flag("permanent")
        return await self.store.write(
            lambda state, now: subject_rules.delete_version(state, subject, version, now, permanent=permanent)
        )

    async def schemas(self, asked: ApiRequest) -> Any:
        found = every(
            await self.store.read(),
            asked.text("subjectPrefix").removeprefix(":*:"),
            deleted=asked.flag("deleted"),
            latest=asked.flag("latestOnly"),
        )
        return page(found, max(0, asked.number("offset", 0)), asked.number("limit", -1))

    async def schema(self, asked: ApiRequest) -> Any:
        return schema(by_id(await self.store.read(), asked.part("id")))

    async def schema_text(self, asked: ApiRequest) -> Any:
        found = by_id(await self.store.read(), asked.part("id"))
        return Response(found.schema, media_type=CONTENT_TYPE)

    async def schema_subjects(self, asked: ApiRequest) -> Any:
        return list(dict.fromkeys(each["subject"] for each in await self.schema_versions(asked)))

    async def schema_versions(self, asked: ApiRequest) -> Any:
        state = await self.store.read()
        found = by_id(state, asked.part("id"))
        uses = state.uses(found.schema_id, deleted=asked.flag("deleted"))
        return [{"subject": subject, "version": version} for subject, version in uses]

    async def schema_of_guid(self, asked: ApiRequest) -> Any:
        return schema(by_guid(await self.store.read(), asked.part("guid")))

    async def ids_of_guid(self, asked: ApiRequest) -> Any:
        found = by_guid(await self.store.read(), asked.part("guid"))
        return [{"context": ".", "id": found.schema_id}]

    async def compatible_with(self, asked: ApiRequest) -> Any:
        sent, state, subject = subject_rules.posted(asked.body), await self.store.read(), asked.part("subject")
        against = [subject_rules.version_of(state, subject, asked.part("version"))]
        return compatible(state, subject, sent, against, verbose=asked.flag("verbose"))

    async def compatible(self, asked: ApiRequest) -> Any:
        sent, state = subject_rules.posted(asked.body), await self.store.read()
        return compatible(state, asked.part("subject"), sent, None, verbose=asked.flag("verbose"))

    async def level(self, asked: ApiRequest) -> Any:
        return level(await self.store.read(), asked.part("subject"), default=asked.flag("defaultToGlobal"))

    async def set_level(self, asked: ApiRequest) -> Any:
        subject_rules.check_settings(asked.body, _NO_OTHER_SETTINGS)
        subject, level = asked.part("subject") or GLOBAL, asked.body.get("compatibility")
        return await self.store.write(lambda state, now: subject_rules.set_level(state, subject, level, now))

    async def unset_level(self, asked: ApiRequest) -> Any:
        subject = asked.part("subject") or GLOBAL
        return await self.store.write(lambda state, now: subject_rules.unset_level(state, subject, now))

    async def mode(self, asked: ApiRequest) -> Any:
        return mode(await self.store.read(), asked.part("subject"), default=asked.flag("defaultToGlobal"))

    async def set_mode(self, asked: ApiRequest) -> Any:
        subject, mode, force = asked.part("subject") or GLOBAL, asked.body.get("mode"), asked.flag("force")
        return await self.store.write(lambda state, now: subject_rules.set_mode(state, subject, mode, now, force=force))

    async def unset_mode(self, asked: ApiRequest) -> Any:
        subject = asked.part("subject") or GLOBAL
        return await self.store.write(lambda state, now: subject_rules.unset_mode(state, subject, now))


# The registry's topic. Other gateways write to it at the same time.

Decide = Callable[[State, int], Decision]


class Store:
    """Reads and writes the registry's state for one gateway process."""

    def __init__(self, process: Process) -> None:
        self._clock = process.clock
        self._state = State()
        self._follower = process.follower(TOPIC, self._state.apply)
        self._publisher = publisher.Publisher(process.require_bus(), source="/registry", clock=process.clock)
        self._writing = asyncio.Lock()

    async def read(self) -> State:
        """Returns the schema registry's state, including all changes that were written before this call."""
        await self._follower.catch_up()
        if self._state.shadowed:
            await self.write(lambda _state, _now_ms: Decision((), None))
        return self._state

    async def write(self, decide: Decide) -> object:
        """Calls `decide(state, now_ms)`, stores the resulting events durably, and returns the decision's answer.

        Calls `decide` again if another gateway has changed the subject at the same time. Raises RefusedError, and
        writes nothing, if `decide` raises this error or if a record is too large.
        """
        async with self._writing:
            await self._follower.catch_up()
            while True:
                self._state.rejected.clear()
                decision = decide(self._state, clocks.now_ms(self._clock))
                events = (*self._state.shadowed.values(), *decision.events)
                if events:
                    try:
                        await self._publisher.publish(*events)
                    except RecordTooLargeError as error:
                        raise errors.invalid_schema(f"the schema is too large: {error}") from error
                    await self._follower.catch_up()
                if not any(event in self._state.rejected for event in decision.events):
                    if self._state.shadowed:  # compaction may come before the next request
                        await self._publisher.publish(*self._state.shadowed.values())
                    return decision.answer
                # Another gateway has changed the subject in the meantime, so decide again with the new state.

    async def close(self) -> None:
        """Stops reading the topic in which the registry stores its schemas."""
        await self._follower.close()
