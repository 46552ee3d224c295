"""Finds the secret key and the owner of an access key, so that the gateway can verify AWS signatures.

Access keys belong to sessions (with a session token) or to users. Secret keys are not stored; they are derived from the
access key id and the root key. A user's access key must be active, which is checked on every call, with data that is at
most `directory.FRESH_S` seconds old.
"""

from __future__ import annotations

from typing import NamedTuple

from sixfold.bus.base import BusError
from sixfold.gateway import Principal
from sixfold.gateway.aws.errors import AwsError
from sixfold.machine import clock as clocks
from sixfold.network import sigv4
from sixfold.network.sigv4 import SignatureError
from sixfold.process import Process
from sixfold.publisher import Publisher
from sixfold_events.types.iam import AccessKeyUsed
from sixfold_functions.iam.directory import FRESH_S, User, open_directory, read_directory
from sixfold_functions.iam.tokens import sessions
from sixfold_functions.shared.aws.models import get_status
from sixfold_functions.shared.root_key.root_key import RootKeyError
from sixfold_functions.shared.root_key.vault import open_vault


async def get_session_keys(process: Process) -> sessions.SessionKeys:
    """Returns the keys from which session tokens and secret keys are derived.

    Raises AwsError (ServiceUnavailable) if the root key cannot be opened.
    """
    try:
        vault = await process.resources.get(open_vault)
        return sessions.SessionKeys(*vault.get_session_keys())
    except RootKeyError as error:
        raise AwsError("ServiceUnavailable", "The key service cannot open its root key") from error


def create_user_session(user: User, key_id: str, now_s: int) -> sessions.Session:
    """Creates the session of a call that a user has authenticated with an access key or an SSH key."""
    return sessions.Session(
        access_key_id=key_id,
        kind=sessions.USER,
        role="",
        name=user.name,
        principal_id=user.unique_id,
        path=user.event.path,
        issued_at_s=now_s,
        expires_at_s=now_s + sessions.OPERATOR_SESSION_S,
        temporary=False,
    )


# Last use of access keys. Recorded at most once a minute per key, so that a busy key causes little load.

RECORD_INTERVAL_S = 60.0
TEXT_CHARS_MAX = 64


class AccessKeyUsage:
    """Records when a user's access key was last used. One instance per gateway process."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._publisher = Publisher(process.require_bus(), source="/identity/last-use", clock=process.clock)

    async def record_use(self, principal: Principal, service: str, region: str) -> None:
        """Stores the time at which a user's access key signed a request, at most once a minute for each key.

        Raises SignatureError if that fails. The request is then rejected.
        """
        session = principal.session
        if not isinstance(session, sessions.Session) or session.kind != sessions.USER or session.temporary:
            return
        directory_view = await self._process.resources.get(open_directory)
        last = directory_view.directory.used.get(session.access_key_id)
        now_ms = clocks.now_ms(self._process.clock)
        if last is not None and now_ms - last.used_at_ms < RECORD_INTERVAL_S * 1000:
            return
        used = AccessKeyUsed(
            entry=f"access-key-used/{session.access_key_id}",
            access_key_id=session.access_key_id,
            used_at_ms=now_ms,
            service=service[:TEXT_CHARS_MAX],
            region=region[:TEXT_CHARS_MAX],
        )
        try:
            await self._publisher.publish(used)
        except BusError as error:
            raise SignatureError("ServiceUnavailable", "The use of the access key cannot be recorded", 503) from error


TOKENS_MAX = 1_000
"""Number of decrypted session tokens in the cache; at most 8 MiB in total. The oldest are removed first."""


class _CachedSession(NamedTuple):
    """A session from a decrypted token, with its secret key and its owner."""

    session: sessions.Session
    secret: str
    principal: Principal

    def __repr__(self) -> str:
        return f"_CachedSession({self.session.access_key_id})"


class AccessKeyResolver:
    """Looks up secret keys for signature verification. One instance per gateway process."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._keys: sessions.SessionKeys | None = None
        self._tokens: dict[tuple[str, str], _CachedSession] = {}

    async def sign(self, access_key: str, session_token: str | None) -> tuple[str, Principal] | None:
        """Returns (secret key, owner) of an access key, or None if it is unknown or inactive.

        Raises SignatureError if the session has expired or its token is invalid.
        """
        try:
            if session_token is None:
                return await self._resolve_user_key(access_key)
            keys = await get_session_keys(self._process)
            cached = self._get_session(keys, access_key, session_token)
            sessions.check_time(cached.session, self._process.clock.now())
        except AwsError as rejection:
            raise sigv4.SignatureError(rejection.code, rejection.message, get_status(rejection, None)) from rejection
        if not access_key.startswith(sessions.SESSION_KEY_PREFIX):
            return None  # an internal session that acts for a user; not a credential
        return cached.secret, cached.principal

    def _get_session(self, keys: sessions.SessionKeys, access_key: str, token: str) -> _CachedSession:
        """Returns the session that a token contains, from the cache if possible.

        A caller sends its token with every call.
        """
        if keys != self._keys:
            self._tokens.clear()
            self._keys = keys
        cached = self._tokens.get((access_key, token))
        if cached is None:
            session = sessions.open_token(keys, access_key, token)
            kind = "operator" if session.kind == sessions.ROOT else session.kind
            name = f"{session.role}/{session.name}" if session.kind == sessions.ROLE else session.name
            cached = _CachedSession(session, sessions.derive_secret(keys, access_key), Principal(kind, name, session))
            if len(self._tokens) >= TOKENS_MAX:
                del self._tokens[next(iter(self._tokens))]
            self._tokens[access_key, token] = cached
        return cached

    async def _resolve_user_key(self, access_key: str) -> tuple[str, Principal] | None:
        if not access_key.startswith(sessions.USER_KEY_PREFIX):
            return None
        now_s = int(self._process.clock.now())
        for age_s_max in (FRESH_S, 0.0):
            directory = await read_directory(self._process, age_s_max=age_s_max)
            key = directory.keys.get(access_key)
            user = directory.users.get(key.user) if key is not None and key.active else None
            if user is not None:
                session = create_user_session(user, access_key, now_s)
                return sessions.derive_secret(await get_session_keys(self._process), access_key), Principal(
                    sessions.USER, user.name, session
                )
        return None
