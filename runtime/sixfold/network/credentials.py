"""Credentials for the gateway: random tokens in callers' files, and their hashes for verification.

A credential consists of two files in `<data_dir>/credentials` (0700). `<kind>-<name>.token` (0600) has the token for
the caller. `<kind>-<name>.json` has the token's SHA-256, and attributes that the operator assigned to the owner. A
token has 256 random bits, so a plain hash is sufficient. Deleting the JSON file revokes the access.
"""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import os
import re
import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from sixfold import errors
from sixfold.files import private_files, text_files
from sixfold.files.state_file import DamagedFileError, StateFile
from sixfold.machine import clock as clocks
from sixfold.network import zones

DIRECTORY = "credentials"
BOOTSTRAP = "bootstrap.token"
DASHBOARD_TOKEN_VARIABLE = "SIXFOLD_DASHBOARD_TOKEN_FILE"  # noqa: S105 (a name)
"""File with the operator's token for `sixfold run --port` and `sixfold dashboard`, instead of the one in the data
directory: 32 to 256 random characters. Processes behind one address need the same. It is read for each request."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_KIND = re.compile(r"[a-z]{1,16}")
_TOKEN_BYTES = 32
_TOKEN_CHARS_MIN = 32
_TOKEN_CHARS_MAX = 256
# A directory's modification time has a low resolution. A read this soon after a change may miss the next change.
_MTIME_RESOLUTION_S = 1.0


class CredentialError(errors.SixfoldError):
    """A credential cannot be created or read. The message names the file and the fix."""


@dataclass(frozen=True)
class Principal:
    """The authenticated caller of an HTTP request. A route's handler finds it in `request.scope["principal"]`."""

    kind: str
    """`operator` (the bootstrap credential), `agent` (an instance), or a kind defined by a `Signer`."""
    name: str
    session: object = None
    """Data about the caller from the `Signer` that knows its access key; None for callers with a token of the
    gateway."""
    attributes: Mapping[str, str] = field(default_factory=dict, hash=False)
    """Attributes that the operator assigned when the credential was created, for example an instance's fleet."""


def create(data_dir: Path, *, kind: str, name: str, attributes: Mapping[str, str] | None = None) -> Path:
    """Creates a credential for `name` unless one exists. Returns the path of its token file, which has mode 0600.

    If `attributes` is given, it replaces the credential's stored attributes. Otherwise they stay unchanged.
    """
    if not _KIND.fullmatch(kind):
        raise CredentialError(f"credential kind {kind!r}: expected up to 16 lower-case letters")
    if not _NAME.fullmatch(name):
        raise CredentialError(f"credential name {name!r}: expected up to 64 letters, digits, '.', '_' and '-'")
    if attributes is None:
        existing = find(data_dir, kind=kind, name=name)
        attributes = existing.attributes if existing else {}
    return _create(data_dir, f"{kind}-{name}", Principal(kind, name, attributes=attributes))


def find(data_dir: Path, *, kind: str, name: str) -> Principal | None:
    """Returns the principal of the credential with this `kind` and `name`; None if there is no such credential."""
    record = _read(data_dir / DIRECTORY / f"{kind}-{name}.json")
    return _to_principal(record) if record else None


def revoke(data_dir: Path, *, kind: str, name: str) -> list[Path]:
    """Deletes the credential of `name`, if there is one, so that the gateway rejects it. Returns its files' paths."""
    if not (_KIND.fullmatch(kind) and _NAME.fullmatch(name)):
        return []
    paths = [data_dir / DIRECTORY / f"{kind}-{name}.{suffix}" for suffix in ("json", "token")]
    for path in paths:
        path.unlink(missing_ok=True)
    return paths


class _Record(msgspec.Struct, frozen=True):
    """What the gateway knows about a token: its owner and its digest."""

    kind: str
    name: str
    attributes: dict[str, str]
    sha256: str


RECORD = StateFile(f"{DIRECTORY}/*.json", _Record, on_damage="recreate")
"""The token of a damaged record is rejected until the next start, which writes the record again."""


def bootstrap(data_dir: Path) -> Path:
    """Creates the operator's credential unless it exists. Returns the path of the token file, which has mode 0600."""
    return _create(data_dir, BOOTSTRAP.removesuffix(".token"), Principal("operator", "bootstrap"))


def read_token(path: Path) -> str:
    """Reads the token in a credential file. Raises CredentialError if it is missing."""
    try:
        text = text_files.read(path).strip()
    except OSError as error:
        raise CredentialError(
            f"no credential at {path} ({error.strerror}); the first `sixfold up` creates it. Otherwise check --data-dir"
        ) from error
    except text_files.EncodingError:
        raise CredentialError(f"{path} is not text; delete it, and the next `sixfold up` creates a new one") from None
    if not text:
        raise CredentialError(f"{path} is empty; delete it, and the next `sixfold up` creates a new one")
    return text


def get_dashboard_token_file() -> Path | None:
    """Returns the file that SIXFOLD_DASHBOARD_TOKEN_FILE names; None if it is not set."""
    name = os.environ.get(DASHBOARD_TOKEN_VARIABLE)
    return Path(name) if name else None


def read_dashboard_token(path: Path) -> str:
    """Reads the token in the file of SIXFOLD_DASHBOARD_TOKEN_FILE. Raises CredentialError if it is missing or weak."""
    try:
        token = text_files.read(path).strip()
    except OSError as error:
        raise CredentialError(f"{DASHBOARD_TOKEN_VARIABLE}: cannot read {path}: {error.strerror}") from error
    if not re.fullmatch(f"[!-~]{{{_TOKEN_CHARS_MIN},{_TOKEN_CHARS_MAX}}}", token):
        raise CredentialError(
            f"{DASHBOARD_TOKEN_VARIABLE}: expected {_TOKEN_CHARS_MIN} to {_TOKEN_CHARS_MAX} ASCII characters without "
            f"spaces in {path}, found {len(token)} characters; create a token with `openssl rand -hex 32`"
        )
    return token


def read_signing_key(path: Path, *, kind: str, name: str) -> tuple[str, str]:
    """Returns the access key id and the secret with which the owner of the token in the file `path` signs requests.

    The id is `KIND-NAME`. The secret is the token's SHA-256, because the gateway does not store the token itself.
    Raises CredentialError.
    """
    return f"{kind}-{name}", _digest(read_token(path))


def _create(data_dir: Path, stem: str, principal: Principal) -> Path:
    directory = data_dir / DIRECTORY
    private_files.make_directory(directory)
    path = directory / f"{stem}.token"
    if not path.exists():
        private_files.write_new(path, f"{secrets.token_urlsafe(_TOKEN_BYTES)}\n".encode())
    record = _Record(principal.kind, principal.name, dict(principal.attributes), _digest(read_token(path)))
    record_path = directory / f"{stem}.json"
    if _read(record_path) != record:
        RECORD.write(record_path, record)
    return path


def verify_token(path: Path) -> None:
    """Raises CredentialError if the token in the file `path` is not the one that the gateway accepts."""
    digest = _digest(read_token(path))
    with contextlib.suppress(FileNotFoundError, DamagedFileError):
        if RECORD.verify(path.with_suffix(".json")).sha256 != digest:
            raise CredentialError(
                f"{path} was changed after it was created; delete it, and the next `sixfold up` creates a new one"
            )


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()


def _read(path: Path) -> _Record | None:
    try:
        return RECORD.read(path)
    except IsADirectoryError, PermissionError:
        return None  # other errors may pass, such as a lack of file descriptors


def _to_principal(record: _Record) -> Principal:
    return Principal(record.kind, record.name, attributes=record.attributes)


class Verifier:
    """Finds the owner of a token. Notices credentials that are created or deleted later."""

    token_location = f"<data directory>/{DIRECTORY}/{BOOTSTRAP}"
    """Where the operator finds the token."""

    def __init__(self, data_dir: Path, clock: clocks.Clock | None = None) -> None:
        self._directory = data_dir / DIRECTORY
        # Other zones find agents on the bus. A former home zone still has their files, which are outdated.
        self._ignored_kind = "agent" if zones.is_multi_zone() and zones.get_home_url(data_dir) else ""
        self._clock = clock or clocks.SystemClock()
        self._records: list[tuple[bytes, Principal]] = []
        self._mtime_ns = -1
        self._is_mtime_stable = False

    def find_principal(self, token: str) -> Principal | None:
        """Returns the owner of `token`, or None. Compares its hash with all stored hashes in constant time."""
        if not token or len(token) > _TOKEN_CHARS_MAX:
            return None
        self._refresh()
        offered = _digest(token).encode()
        owner: Principal | None = None
        for digest, principal in self._records:
            if hmac.compare_digest(digest, offered):
                owner = principal
        return owner

    def find_signer(self, access_key: str) -> tuple[str, Principal] | None:
        """Returns the secret key and the owner of an AWS access key id; None if the id is unknown.

        The operator has the id "bootstrap", with the operator's token as the secret key. The function `read_signing_key`
        describes the other ids.
        """
        if access_key != BOOTSTRAP.removesuffix(".token"):
            self._refresh()
            others = [(digest, principal) for digest, principal in self._records if principal.kind != "operator"]
            return {
                f"{principal.kind}-{principal.name}": (digest.decode(), principal) for digest, principal in others
            }.get(access_key)
        try:
            secret = read_token(self._directory / BOOTSTRAP)
        except CredentialError as error:
            errors.raise_if_transient(error)
            return None
        principal = self.find_principal(secret)
        return None if principal is None else (secret, principal)

    def list_secrets(self, kind: str) -> dict[str, bytes]:
        """Returns the secret keys of all credentials of one kind, by name. See `read_signing_key`."""
        self._refresh()
        return {principal.name: digest for digest, principal in self._records if principal.kind == kind}

    def _refresh(self) -> None:
        try:
            changed_ns = self._directory.stat().st_mtime_ns
        except OSError as error:
            errors.raise_if_transient(error)
            self._records = []
            self._mtime_ns = -1
            return
        if changed_ns == self._mtime_ns and self._is_mtime_stable:
            return
        is_mtime_stable = self._clock.now() - changed_ns / 1e9 > _MTIME_RESOLUTION_S
        # Not `glob`: newer versions of Python hide its errors.
        records = (_read(path) for path in sorted(self._directory.iterdir()) if path.suffix == ".json")
        valid = [record for record in records if record and record.kind != self._ignored_kind]
        self._records = [(record.sha256.encode(), _to_principal(record)) for record in valid]
        self._mtime_ns = changed_ns
        self._is_mtime_stable = is_mtime_stable  # not after an error, so that the next call reads again


class TokenFileVerifier(Verifier):
    """Accepts only the operator, with the token that is now in the file `path`. An invalid file admits nobody."""

    token_location = f"the file of {DASHBOARD_TOKEN_VARIABLE}"

    def __init__(self, path: Path) -> None:
        self._path = path

    def find_principal(self, token: str) -> Principal | None:
        signer = self.find_signer(BOOTSTRAP.removesuffix(".token"))
        return signer[1] if signer and hmac.compare_digest(_digest(signer[0]), _digest(token)) else None

    def find_signer(self, access_key: str) -> tuple[str, Principal] | None:
        if access_key != BOOTSTRAP.removesuffix(".token"):
            return None
        try:
            return read_dashboard_token(self._path), Principal("operator", "bootstrap")
        except CredentialError as error:
            errors.raise_if_transient(error)
            return None
