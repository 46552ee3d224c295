"""Settings of the schema registry client. Only this module reads them from the environment."""

from __future__ import annotations

import enum
import urllib.parse
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from sixfold import errors
from sixfold.files import text_files
from sixfold.machine import kubernetes
from sixfold.network import addresses
from sixfold_events.formats import canonical

EMBEDDED = "embedded:"
"""The registry of the running gateway, used with the bootstrap credential."""
EMBEDDED_PATH = "/registry"
"""Where the gateway serves that registry."""
CREDENTIAL_KIND = "registry"
"""The kind of the credential that opens the gateway's registry and nothing else. Released functions get it."""
PREFIX = "SIXFOLD_REGISTRY_"
VARIABLES = {
    "URL": "URL of the registry; several with commas between them. `embedded:` is the registry of the running gateway. "
    "Without it no registry is used.",
    "USER": "User name for basic authentication.",
    "PASSWORD": "Password of that user.",
    "PASSWORD_FILE": "File that holds that password.",
    "TOKEN": "Bearer token. It is used instead of user and password.",
    "TOKEN_FILE": "File that holds that token. It is read once, so restart the process after a change.",
    "CA_FILE": "PEM file with the certificates to trust, instead of the system's.",
    "CERTIFICATE_FILE": "PEM file with the client certificate, for mutual TLS.",
    "KEY_FILE": "PEM file with its private key, if it is not in the same file.",
    "AUTO_REGISTER": "`true` (default): a process registers the event types that it writes. `false`: they must be registered.",
    "SUBJECTS": "Subject name strategy: `topic-record` (default), `topic` or `record`.",
    "IDENTIFIER": "How a record names its schema: `prefix` (default) is an id before the value, `header` a GUID in a header. "
    "Readers accept both.",
}
"""Every variable that is read, by its name after `PREFIX`, with its description for the documentation."""
_TRUE = ("true", "yes", "1")
_FALSE = ("false", "no", "0")


class SubjectStrategy(enum.Enum):
    """How the subject of an event type's schema is named."""

    TOPIC = "topic"
    """`<topic>-value`: one type per topic. Confluent's default."""
    RECORD = "record"
    """The record's full name, regardless of the topic."""
    TOPIC_RECORD = "topic-record"
    """`<topic>-<record's full name>`."""


class Identifier(enum.Enum):
    """Where a record stores the id of its schema: before its value, or in a header."""

    PREFIX = "prefix"
    """A zero byte and the registry's 4-byte id before the value."""
    HEADER = "header"
    """A 16-byte GUID in the header `__value_schema_id`; the value has no prefix."""


@dataclass(frozen=True, kw_only=True)
class RegistrySettings:
    """How to reach a schema registry, and how schemas are named and registered there."""

    urls: tuple[str, ...] = ()
    """URLs of the registry, tried in order. `embedded:` is the gateway's. Empty: fingerprints are used as ids."""
    user: str = ""
    """User for basic authentication."""
    password: str = field(default="", repr=False)
    token: str = field(default="", repr=False)
    """A bearer token. It has priority over user and password."""
    ca_file: str = ""
    """File with trusted certificates; replaces the system's."""
    certificate_file: str = ""
    """Client certificate for mutual TLS."""
    key_file: str = ""
    """Key of the client certificate, if it is in another file."""
    auto_register: bool = True
    """Whether a process registers the types that its functions emit, as Confluent's serializers do. If not, they must
    already be registered."""
    subjects: SubjectStrategy = SubjectStrategy.TOPIC_RECORD
    """How subjects are named. By default the name contains the event type, because several types may share a topic.
    With one subject per topic, their schemas would be compared with each other."""
    identifier: Identifier = Identifier.PREFIX
    """How ids are written. Both forms are read."""
    timeout_s: float = 10.0
    """Timeout of a request. A registry responds in milliseconds, or in seconds while it elects a leader."""
    attempts_max: int = 4
    """Maximum attempts per request over all URLs, as in Confluent's clients (three retries)."""
    backoff_s: float = 0.2
    """Wait after every URL has failed once. Doubles with each round, with random variation."""


def from_environment(environ: Mapping[str, str]) -> RegistrySettings:
    """Reads the settings from `SIXFOLD_REGISTRY_…`. Raises UsageError for an invalid value."""

    names = [name for name in environ if name.startswith(PREFIX) and not kubernetes.is_service_link(name)]
    unknown = [name for name in names if name.removeprefix(PREFIX) not in VARIABLES]
    if unknown:
        valid_names = ", ".join(PREFIX + name for name in VARIABLES)
        raise errors.UsageError(f"{unknown[0]} is not a setting; expected one of: {valid_names}")

    def get_text(name: str) -> str:
        return environ.get(PREFIX + name, "").strip()

    token = get_text("TOKEN")
    if get_text("TOKEN_FILE"):
        if token:
            raise errors.UsageError(f"{PREFIX}TOKEN and {PREFIX}TOKEN_FILE are both set; remove one")
        token = _read_secret(get_text("TOKEN_FILE"), f"{PREFIX}TOKEN_FILE")
    password = get_text("PASSWORD")
    if get_text("PASSWORD_FILE"):
        password = _read_secret(get_text("PASSWORD_FILE"), f"{PREFIX}PASSWORD_FILE")
    settings = RegistrySettings(
        user=get_text("USER"),
        password=password,
        token=token,
        ca_file=get_text("CA_FILE"),
        certificate_file=get_text("CERTIFICATE_FILE"),
        key_file=get_text("KEY_FILE"),
        auto_register=_parse_flag(get_text("AUTO_REGISTER"), f"{PREFIX}AUTO_REGISTER"),
        subjects=_parse_choice(
            SubjectStrategy, get_text("SUBJECTS"), SubjectStrategy.TOPIC_RECORD, f"{PREFIX}SUBJECTS"
        ),
        identifier=_parse_choice(Identifier, get_text("IDENTIFIER"), Identifier.PREFIX, f"{PREFIX}IDENTIFIER"),
    )
    return with_url(settings, get_text("URL")) if get_text("URL") else settings


def with_url(settings: RegistrySettings, url: str) -> RegistrySettings:
    """Returns a copy of `settings` with the registry address `url`. Raises UsageError if it is invalid.

    `url` may be several URLs, separated by commas. A user and password in a URL replace those in `settings`.
    """
    urls = []
    user = settings.user
    password = settings.password
    for part in filter(None, (piece.strip() for piece in url.split(","))):
        if part == EMBEDDED:
            urls.append(part)
            continue
        parts = _split(part)
        if parts is None:
            # With a password, each part may be a piece of it.
            url_text, hint = ("URL", "; percent-encode the user and the password") if "@" in url else (repr(part), "")
            raise errors.UsageError(
                f"schema registry {url_text}: expected http://HOST:PORT, https://… or {EMBEDDED}{hint}"
            )
        if parts.username:
            user = urllib.parse.unquote(parts.username)
            password = urllib.parse.unquote(parts.password or "")
        stripped_parts = parts._replace(netloc=parts.netloc.rpartition("@")[2], query="", fragment="")
        urls.append(urllib.parse.urlunsplit(stripped_parts).rstrip("/"))
    if not urls:
        raise errors.UsageError(f"no schema registry is given; expected http://HOST:PORT, https://… or {EMBEDDED}")
    return replace(settings, urls=tuple(urls), user=user, password=password)


def _split(url: str) -> urllib.parse.SplitResult | None:
    """Returns the parts of an HTTP URL; None if it is invalid, or if a `/` in its password ends the host too early."""
    if not addresses.has_valid_address(url):
        return None
    parts = urllib.parse.urlsplit(url)
    return parts if parts.scheme in ("http", "https") and url.count("@") == parts.netloc.count("@") else None


def _read_secret(path: str, name: str) -> str:
    try:
        return text_files.read(Path(path)).strip()
    except OSError as error:
        raise errors.UsageError(f"{name}: cannot read {path}: {error.strerror}") from error


def _parse_flag(text: str, name: str) -> bool:
    if text and text.lower() not in (*_TRUE, *_FALSE):
        raise errors.UsageError(f"{name}: expected true or false, found {text!r}")
    return text.lower() not in _FALSE


def _parse_choice[E: enum.Enum](kind: type[E], text: str, default: E, name: str) -> E:
    if not text:
        return default
    try:
        return kind(text.lower())
    except ValueError:
        choices = ", ".join(str(member.value) for member in kind)
        raise errors.UsageError(f"{name}: expected one of {choices}, found {text!r}") from None


def format_subject_name(strategy: SubjectStrategy, topic: str, schema: Any) -> str:
    """Returns the schema registry's subject name for `schema` on `topic`. `strategy` is the naming rule to use."""
    record = canonical.get_full_name(schema)
    match strategy:
        case SubjectStrategy.TOPIC:
            return f"{topic}-value"
        case SubjectStrategy.RECORD:
            return record
        case SubjectStrategy.TOPIC_RECORD:
            return f"{topic}-{record}"
