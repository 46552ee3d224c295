"""A client for the API of Confluent's schema registry.

Source: Confluent Schema Registry API Reference.

Failed requests are retried, with the next URL if there are several. All requests are idempotent: registering a schema
twice is safe, and repeating a deletion reports that it was done.
"""

from __future__ import annotations

import functools
import json
import random
import ssl
import urllib.parse
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple, Self

import httpx
import msgspec

from sixfold import errors
from sixfold.concurrency.backoff import EQUAL_JITTER, Backoff
from sixfold.files import system_file
from sixfold.machine import clock as clocks
from sixfold.network.gateway_client import OperatorSignature
from sixfold.network.tls import trust
from sixfold.schema_registry import (
    IncompatibleError,
    NotRegisteredError,
    OtherFormatError,
    RegistryError,
    RegistryUnavailableError,
    UnusableSchemaError,
)
from sixfold.schema_registry.settings import EMBEDDED, EMBEDDED_PATH, RegistrySettings
from sixfold_events.formats import canonical, conversion, references
from sixfold_events.types.schema_registry import SchemaReference

CONTENT_TYPE = "application/vnd.schemaregistry.v1+json"
CACHED_MAX = 1_000
"""Maximum number of cached schemas, as in Confluent's clients."""
_RETRYABLE_STATUSES = (408, 429, 500, 502, 503, 504)
_BACKOFF_MAX_S = 5.0
_ID_MAX = 2**31 - 1
_FORMAT_ADVICE = {
    "AVRO": "remove format= from its class",
    "JSON": 'declare its class with format="json-schema"',
    "PROTOBUF": "write its class by hand, with the message that protoc generates as format= (a command finds it with --app)",
}


class RegisteredSchema(NamedTuple):
    """How a schema registry identifies a registered schema: its id, its version in the subject, and its GUID."""

    id: int
    version: int | None
    """None if the registry does not return it (Confluent's before 7.9 at a registration)."""
    guid: uuid.UUID | None
    """None if the registry has no GUIDs (Confluent's before 8.0)."""


class SubjectVersion(NamedTuple):
    """A version of a subject with its schema."""

    subject: str
    version: int
    id: int
    schema: Any


class RegistryClient:
    """An HTTP client for a schema registry with Confluent's API. It retries failed requests and caches schemas.

    Use it as an async context manager, or call `close`. All tasks of one event loop may share it.
    """

    def __init__(
        self,
        settings: RegistrySettings,
        *,
        data_dir: Path | None = None,
        clock: clocks.Clock | None = None,
        rng: random.Random | None = None,
    ) -> None:
        """Creates a client for the schema registry whose URL is in `settings`.

        The URL `embedded:` means the registry in Sixfold's running gateway. For this URL, `data_dir` is required.
        """
        if not settings.urls:
            raise errors.UsageError(
                "no schema registry is configured; set SIXFOLD_REGISTRY_URL, or give --registry URL"
            )
        self._settings = settings
        self._data_dir = data_dir
        self._clock = clock or clocks.SystemClock()
        self._rng = rng or random.Random()  # noqa: S311 (spreads retries, guards nothing)
        self._cached: dict[tuple[int | uuid.UUID, str], Mapping[str, Any]] = {}
        """Responses with a schema, by its id and its subject."""
        self._preferred_index = 0

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        if "_http" in self.__dict__:
            await self._http.aclose()
            del self.__dict__["_http"]

    async def get_schema(self, identifier: int | uuid.UUID, schema_type: str = "AVRO", subject: str = "") -> Any:
        """The schema with this id or GUID in the records of `subject`. Raises NotRegisteredError and UnusableSchemaError."""
        await self.check_readable(identifier, subject)
        return await self._parse_schema(await self._fetch(identifier, subject), schema_type, f"schema {identifier}")

    async def check_readable(self, identifier: int | uuid.UUID, subject: str) -> None:
        """Raises UnusableSchemaError if a reader would have to run a rule of the schema, and NotRegisteredError."""
        if rules := _describe_rules(await self._fetch(identifier, subject), is_reader=True):
            raise UnusableSchemaError(
                f"schema {identifier} has {rules}. Sixfold runs no rules, so a handler would get other values than "
                "were written. Annotate its parameter as bytes, and decode that with Confluent's deserializer"
            )

    async def check_writable(self, identifier: int, subject: str) -> None:
        """Raises IncompatibleError if the schema has a rule that changes values."""
        try:
            body = await self._fetch(identifier, subject)
        except RegistryError as error:
            if error.status not in (403, 404):  # a writer may not read, and a replica can lack a new schema
                raise
            return
        if rules := _describe_rules(body, is_reader=False):
            raise IncompatibleError(
                f"cannot write with schema {identifier} of {subject}: it has {rules}. Sixfold runs no rules, so "
                "fields would be stored without them. Publish bytes from Confluent's serializer"
            )

    async def _fetch(self, identifier: int | uuid.UUID, subject: str) -> Mapping[str, Any]:
        """An id is unique only within a context. The registry finds that by the subject."""
        if (identifier, subject) in self._cached:
            return self._cached[identifier, subject]
        path = f"/schemas/{'ids' if isinstance(identifier, int) else 'guids'}/{identifier}"
        body: Mapping[str, Any] | None = None
        if subject and isinstance(identifier, int):
            try:
                body = await self._request("GET", f"{path}?subject={_quote(subject)}")
            except RegistryError as error:  # a schema can have another subject, and not each registry then finds it
                if error.status not in (403, 404):
                    raise
        try:
            body = body or await self._request("GET", path)
        except RegistryError as error:
            is_usual = isinstance(identifier, int) and identifier <= _ID_MAX
            if is_usual or not error.code or error.status not in (400, 404, 422):
                raise
            raise NotRegisteredError(f"it has no such ids as {identifier}", status=error.status) from error
        if not isinstance(body, dict) or "schema" not in body:
            raise RegistryError(f"GET {path}: expected a schema, found {str(body)[:100]!r}; check SIXFOLD_REGISTRY_URL")
        self._remember(identifier, subject, body)
        return body

    def _remember(self, identifier: int | uuid.UUID, subject: str, body: Mapping[str, Any]) -> None:
        if len(self._cached) >= CACHED_MAX:
            del self._cached[next(iter(self._cached))]
        self._cached[identifier, subject] = body

    async def _parse_schema(self, body: Mapping[str, Any], expected_type: str, description: str) -> Any:
        """Returns the Avro schema of a response with its references inlined, or the text of another schema."""
        schema_type = body.get("schemaType") or "AVRO"
        if schema_type != expected_type:
            advice = _FORMAT_ADVICE.get(schema_type, "annotate the handler's parameter as bytes")
            raise OtherFormatError(
                f"{description} has the type {schema_type}; expected {expected_type}. To use it, {advice}"
            )
        if schema_type != "AVRO":
            return body.get("schema")
        try:
            schema = references.inline(str(body.get("schema")), await self._fetch_references(body))
            conversion.check_writer_schema(schema)
        except (canonical.InvalidSchemaError, msgspec.ValidationError) as error:
            raise UnusableSchemaError(f"the registry returned an invalid {description}: {error}") from error
        return schema

    async def _fetch_references(self, body: Mapping[str, Any]) -> list[str]:
        """Returns the texts of the schemas to which a response refers, directly or through others.

        They are not cached by version, because a subject that was deleted permanently reuses its numbers.
        """
        texts: dict[str, str] = {}
        pending = [body]
        while pending:
            for reference in msgspec.convert(pending.pop().get("references") or [], list[SchemaReference]):
                path = f"/subjects/{_quote(reference.subject)}/versions/{reference.version}?deleted=true"
                if path in texts:
                    continue
                try:
                    pending.append(await self._request("GET", path))
                except NotRegisteredError as error:
                    missing = f"it refers to version {reference.version} of {reference.subject}, which is missing"
                    raise canonical.InvalidSchemaError(missing) from error
                texts[path] = str(pending[-1].get("schema"))
                references.check_limits(texts.values())
        return list(texts.values())

    async def register(self, subject: str, schema: Any) -> RegisteredSchema:
        """Registers `schema` as a version of `subject`, unless it already is one. Raises IncompatibleError."""
        body = await self._request("POST", f"/subjects/{_quote(subject)}/versions", _build_body(schema))
        if "ruleSet" in body and "schema" in body:
            self._remember(body["id"], subject, body)
        return _parse_registered(body)

    async def lookup(self, subject: str, schema: Any) -> RegisteredSchema:
        """Returns the version of `subject` whose schema equals `schema`. Raises NotRegisteredError if there is none."""
        return _parse_registered(await self._request("POST", f"/subjects/{_quote(subject)}", _build_body(schema)))

    async def versions(self, subject: str) -> list[int]:
        """Version numbers of a subject. Raises NotRegisteredError."""
        return [int(number) for number in await self._request("GET", f"/subjects/{_quote(subject)}/versions")]

    async def version(self, subject: str, version: int | None = None, schema_type: str = "AVRO") -> SubjectVersion:
        """A version of a subject, by default the newest. Raises NotRegisteredError."""
        body = await self._request("GET", f"/subjects/{_quote(subject)}/versions/{version or 'latest'}")
        schema = await self._parse_schema(body, schema_type, f"subject {subject}")
        self._remember(body["id"], subject, body)
        return SubjectVersion(subject, body["version"], body["id"], schema)

    async def get_latest(self, subject: str, kind: str) -> RegisteredSchema:
        """Returns the newest schema version of `subject`. Raises NotRegisteredError.

        `kind` is the expected schema type: "PROTOBUF" or "JSON".
        """
        body = await self._request("GET", f"/subjects/{_quote(subject)}/versions/latest")
        await self._parse_schema(body, kind, f"subject {subject}")
        self._remember(body["id"], subject, body)
        return _parse_registered(body)

    async def get_compatibility(self, subject: str = "") -> str:
        """The compatibility level of a subject, or the global one."""
        path = f"/config/{_quote(subject)}?defaultToGlobal=true" if subject else "/config"
        return str((await self._request("GET", path))["compatibilityLevel"])

    async def _request(self, method: str, path: str, body: Mapping[str, Any] | None = None) -> Any:
        """Sends a request to the registry and returns its JSON. After a temporary failure, tries the next URL."""
        urls = self._settings.urls
        reason = ""
        backoff = Backoff(self._settings.backoff_s, _BACKOFF_MAX_S, rng=self._rng, jitter=EQUAL_JITTER)
        for attempt in range(1, self._settings.attempts_max + 1):
            index = (self._preferred_index + attempt - 1) % len(urls)
            try:
                url, headers, auth = self._resolve_endpoint(urls[index])
                response = await self._http.request(method, url + path, json=body, headers=headers, auth=auth)
            except (httpx.TransportError, RegistryUnavailableError) as error:
                reason = f"{type(error).__name__}: {error}" if isinstance(error, httpx.TransportError) else str(error)
            else:
                if response.status_code not in _RETRYABLE_STATUSES:
                    self._preferred_index = index  # all requests use it until it fails
                    return _parse_response(response, method, path)
                reason = f"it responded with {response.status_code}: {_parse_error_body(response)[1]}"
            if attempt < self._settings.attempts_max and attempt % len(urls) == 0:  # every URL has failed once
                await self._clock.sleep(backoff.next_delay_s())
        raise RegistryUnavailableError(
            f"the schema registry at {', '.join(urls)} did not respond to {method} {path.partition('?')[0]} in "
            f"{self._settings.attempts_max} attempts; {reason}"
        )

    def _resolve_endpoint(self, url: str) -> tuple[str, dict[str, str], httpx.Auth | None]:
        """Returns the base URL, headers and authentication for the registry at `url`.

        The URL `embedded:` means the registry in this system's own gateway.
        """
        accept = {"Accept": f"{CONTENT_TYPE}, application/json"}
        if url != EMBEDDED:
            if self._settings.token:
                accept["Authorization"] = f"Bearer {self._settings.token}"
            return url.rstrip("/"), accept, self._basic_auth
        recorded = system_file.read(self._data_dir) if self._data_dir is not None else None
        if recorded is None:
            raise RegistryUnavailableError(f"no gateway runs on {self._data_dir}; start it with `sixfold up`")
        assert self._data_dir is not None
        return recorded.gateway_url + EMBEDDED_PATH, accept, OperatorSignature(self._data_dir, self._clock)

    @property
    def _basic_auth(self) -> httpx.BasicAuth | None:
        settings = self._settings
        return httpx.BasicAuth(settings.user, settings.password) if settings.user and not settings.token else None

    @functools.cached_property
    def _http(self) -> httpx.AsyncClient:
        settings = self._settings
        recorded = system_file.read(self._data_dir) if self._data_dir and EMBEDDED in settings.urls else None
        try:
            if recorded is not None and recorded.gateway_url.startswith("https:"):
                context = trust.create_context(recorded.gateway_url, self._data_dir, ca_file=settings.ca_file)
            else:
                context = ssl.create_default_context(cafile=settings.ca_file or None)
            if settings.certificate_file:
                context.load_cert_chain(settings.certificate_file, settings.key_file or None)
        except (OSError, ssl.SSLError) as error:
            raise errors.UsageError(f"cannot use the schema registry's certificates: {error}") from error
        return httpx.AsyncClient(verify=context, timeout=settings.timeout_s, trust_env=False)


def _quote(text: str) -> str:
    return urllib.parse.quote(text, safe="")


def _build_body(schema: Any) -> dict[str, str]:
    return {"schema": json.dumps(schema)}


def _parse_registered(body: Mapping[str, Any]) -> RegisteredSchema:
    guid = body.get("guid")
    return RegisteredSchema(int(body["id"]), body.get("version"), uuid.UUID(guid) if guid else None)


def _describe_rules(body: Mapping[str, Any], *, is_reader: bool) -> str:
    """Names the rules of a schema that change values; empty if it has none. Source: Confluent's "Data Contracts".

    A migration is no such rule: it converts to another version, and each record is still as its own schema says.
    """
    names = [
        f"the rule {rule.get('name')!r} of the type {rule.get('type')}"
        for phase, rules in (body.get("ruleSet") or {}).items()
        if phase != "migrationRules" and isinstance(rules, list)
        for rule in rules
        if rule.get("kind") != "CONDITION" and not rule.get("disabled")
        if not (is_reader and rule.get("mode") == "WRITE" and "ENCRYPT" not in str(rule.get("type")))
    ]
    return " and ".join(names)


def _parse_error_body(response: httpx.Response) -> tuple[int, str]:
    """The registry's error code and message, if any."""
    try:
        body = response.json()
        return int(body.get("error_code") or 0), str(body.get("message") or body.get("detail") or "")
    except ValueError, TypeError, AttributeError:
        return 0, response.text[:200].strip()


def _parse_response(response: httpx.Response, method: str, path: str) -> Any:
    status = response.status_code
    request_line = f"{method} {path.partition('?')[0]}"
    if response.is_success:
        try:
            return response.json()
        except ValueError as error:
            raise RegistryError(
                f"{request_line}: expected JSON from a schema registry, found {response.text[:100]!r}; check its URL",
                status=status,
            ) from error
    code, message = _parse_error_body(response)
    error_type = RegistryError
    if status in (401, 403):
        message = (
            f"the schema registry rejected {request_line} with {status}: {message or 'no reason given'}; check "
            "SIXFOLD_REGISTRY_USER and _PASSWORD, or _TOKEN"
        )
    elif status == 404 and code >= 40400:  # a missing schema; an unknown path is also answered with 404
        error_type = NotRegisteredError
    elif status == 404:
        message = (
            f"{request_line}: expected a schema registry, found none at this address (404); check SIXFOLD_REGISTRY_URL. "
            f"For {EMBEDDED} give `sixfold up` that variable too, or add schema_registry to its --only"
        )
    elif status == 409:
        error_type = IncompatibleError
    else:
        message = f"the schema registry rejected {request_line} with {code or status}: {message}"
    raise error_type(message, status=status, code=code)
