"""Evaluates KMS requests with this process's view of keys, policies and the root key.

It authenticates the session and collects the data that `signed_requests.py` and the operations need.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from sixfold import clock as clocks
from sixfold.bus import partitioner
from sixfold.process import Process
from sixfold_events.types.kms import KeyRequested
from sixfold_functions.iam import client as identity
from sixfold_functions.kms import epochs, signed_requests
from sixfold_functions.kms.authorization import (
    Call,
    Caller,
    Change,
    DecisionCache,
    KmsApiError,
    Outcome,
    Service,
    check_region,
)
from sixfold_functions.kms.crypto import asymmetric, self_tests
from sixfold_functions.kms.key_store import KeyStore
from sixfold_functions.kms.operations import table
from sixfold_functions.kms.topics import REQUEST_PARTITIONS
from sixfold_functions.root_key.root_key import RootKeyError
from sixfold_functions.root_key.vault import Vault, open_vault

FRESH_S = identity.FRESH_S
"""Maximum age in seconds of the keys and policies on which a decision is based. Before a request is rejected, it is
evaluated again with the latest ones."""


CALLERS_MAX = 1_000
"""Number of callers in the cache. The oldest are removed first."""
OPERATOR_SESSION_S = 900
"""Duration of a session for a single call as the operator; the same as AWS's minimum."""

KINDS = {identity.ROOT: "Root", identity.USER: "IAMUser", identity.FEDERATED: "FederatedUser"}
"""CloudTrail's names for the kinds of sessions. All others are `AssumedRole`."""
Slowly = Callable[[Callable[[], Any]], Any]
"""Runs a slow function in a thread and returns its result."""


class _TakesLongError(Exception):
    """Signals that a request cannot be answered until slow work is done, such as generating an RSA key."""

    def __init__(self, work: Callable[[], Any]) -> None:
        super().__init__()
        self.work = work


class AuthenticatedSession(NamedTuple):
    """A verified session and its secret key."""

    session: identity.Session
    secret: str

    def __repr__(self) -> str:
        return f"AuthenticatedSession({self.session.access_key_id})"


class KeyEngine:
    """Authenticates and performs KMS requests with the keys and policies that this process has read."""

    def __init__(self, process: Process, vault: Vault, directory: identity.OpenDirectory) -> None:
        self.ring = KeyStore()
        self._settled = DecisionCache()
        self._callers: dict[tuple[int, str, str, bool], tuple[identity.Session, Caller]] = {}
        self._vault = vault
        self._directory = directory
        self._keys = process.follower("kms.keys", self.ring.apply)
        self._clock = process.clock
        self._data_dir = process.data_dir

    def authenticate(self, request: KeyRequested) -> AuthenticatedSession:
        """Decrypts the session token in a request. Returns the session with its secret key. Raises KmsApiError."""
        keys = self._session_keys()
        try:
            session = identity.open_token(keys, request.access_key_id, request.session_token)
            session = msgspec.structs.replace(session, region=request.region)
        except identity.IamApiError as refusal:
            raise KmsApiError(refusal.code, refusal.message) from refusal
        return AuthenticatedSession(session, identity.secret(keys, session.access_key_id))

    def operator(self, name: str) -> AuthenticatedSession:
        """Creates a session with the operator's (root) identity, for one KMS call that the system itself makes.

        Raises KmsApiError.
        """
        now_s = int(self._clock.now())
        session = identity.Session(
            access_key_id=identity.access_key_id(os.urandom),
            kind=identity.ROOT,
            role="",
            name=name,
            issued_at_s=now_s,
            expires_at_s=now_s + OPERATOR_SESSION_S,
        )
        return self.with_secret(session)

    def with_secret(self, session: identity.Session) -> AuthenticatedSession:
        """Returns `session` together with its secret access key. Raises KmsApiError."""
        return AuthenticatedSession(session, identity.secret(self._session_keys(), session.access_key_id))

    def signed(self, request: KeyRequested, authenticated: AuthenticatedSession) -> KeyRequested:
        """Returns `request` signed with the credentials of the given session. Raises KmsApiError."""
        credentials = identity.mint(self._session_keys(), authenticated.session, os.urandom)
        named = msgspec.structs.replace(
            request,
            access_key_id=credentials.access_key_id,
            session_token=credentials.session_token,
            signed_at_ms=clocks.now_ms(self._clock),
        )
        return msgspec.structs.replace(named, signature=signed_requests.sign(authenticated.secret, named))

    def _session_keys(self) -> identity.SessionKeys:
        try:
            return identity.SessionKeys(*self._vault.session_keys())
        except RootKeyError as error:
            raise KmsApiError("KMSInternalException", "The key service cannot open its root key.") from error

    def caller(self, authenticated: AuthenticatedSession, request: KeyRequested) -> Caller:
        """Verifies the request's signature and returns the caller. Raises KmsApiError."""
        caller = self.caller_of(authenticated)
        signed_requests.check_signature(request, caller)
        return caller

    def caller_of(self, authenticated: AuthenticatedSession) -> Caller:
        """Returns the caller that a session represents, with its current permissions."""
        session = authenticated.session
        return Caller(
            arn=identity.session_arn(session),
            kind=KINDS.get(session.kind, "AssumedRole"),
            role=session.role,
            issuer=session.issuer,
            subject=session.subject,
            issued_at_s=session.issued_at_s,
            secret=authenticated.secret,
            permits=lambda action, resource, context: identity.permits(
                self._directory.directory, session, action, resource, context, self._clock.now()
            ),
            look=lambda: identity.principal_context(self._directory.directory, session, self._clock.now()),
            names=identity.arns(session),
            unique_id=session.principal_id,
            access_key_id=session.access_key_id,
        )

    def known(self, session: identity.Session, source_ip: str, region: str, *, by_tls: bool) -> Caller:
        """Returns the Caller object for a session, from a cache if possible.

        Requests with the same session and address get the same object, because authorization results are cached per
        object.
        """
        place = id(session), source_ip, region, by_tls
        found = self._callers.get(place)
        if found is None:
            found = session, self.caller_of(AuthenticatedSession(session.calling(source_ip, region, by_tls=by_tls), ""))
            if len(self._callers) >= CALLERS_MAX:
                del self._callers[next(iter(self._callers))]
            self._callers[place] = found  # keeps a reference to the session, so that its id() is not reused
        return found[1]

    def check_time(self, authenticated: AuthenticatedSession, request: KeyRequested) -> None:
        """Raises KmsApiError if the session or the signature has expired."""
        try:
            identity.check_time(authenticated.session, self._clock.now())
        except identity.IamApiError as refusal:
            raise KmsApiError(refusal.code, refusal.message) from refusal
        signed_requests.check_fresh(request, clocks.now_ms(self._clock))

    async def perform(
        self,
        request: KeyRequested,
        parameters: Mapping[str, Any],
        caller: Caller,
        recent: Sequence[Change] = (),
    ) -> Outcome:
        """Performs an authenticated request. Raises KmsApiError.

        `recent` has changes by earlier requests that may not be in the topic `kms.keys` yet. Their commit can still
        fail, so they must not get into this process's keys or cached decisions.
        """
        if signed_requests.changes(request.operation):  # a new epoch may have started since the last check
            self._vault.look()

        def decide(slowly: Slowly) -> Outcome:
            service = self._service(slowly)
            if recent:
                service = service._replace(ring=self.ring.after(recent), settled=None)
            return signed_requests.perform(request, parameters, caller, service)

        return await self._run_with_latest_data(decide)

    async def answer(self, operation: str, parameters: Mapping[str, Any], region: str, caller: Caller) -> Outcome:
        """Performs an operation that does not change keys, aliases or grants. Raises KmsApiError."""

        check_region(region)

        def decide(slowly: Slowly) -> Outcome:
            return table.run(Call(operation, parameters, self.ring.of(region), caller, self._service(slowly)))

        return await self._run_with_latest_data(decide)

    async def _run_with_latest_data(self, decide: Callable[[Slowly], Outcome]) -> Outcome:
        """Runs the KMS operation `decide`. If it is rejected, loads the latest keys and policies and runs it again."""
        await self.catch_up(FRESH_S)
        try:
            return await self._run(decide)
        except KmsApiError:
            await self.catch_up(0.0)
            return await self._run(decide)

    @staticmethod
    async def _run(decide: Callable[[Slowly], Outcome]) -> Outcome:
        """Runs `decide` without blocking the event loop with slow work, such as generating an RSA key.

        `decide` gets a callback and passes slow work to it. The callback stops `decide` with an exception, and the work
        runs in a thread. Then `decide` runs again, and this time the callback returns the result of the work.
        """
        ready: list[asyncio.Future[Any]] = []

        def slowly(work: Callable[[], Any]) -> Any:
            if not ready:
                raise _TakesLongError(work)
            return ready.pop().result()

        while True:
            try:
                return decide(slowly)
            except _TakesLongError as needed:
                ready.append(asyncio.ensure_future(asyncio.to_thread(needed.work)))
                await asyncio.wait(ready)

    def _service(self, slowly: Slowly) -> Service:
        try:
            domain = self._vault.domain()
        except RootKeyError as error:
            raise KmsApiError("KMSInternalException", "The key service cannot open its root key.") from error
        return Service(
            ring=self.ring,
            domain=domain,
            entropy=os.urandom,
            now_ms=clocks.now_ms(self._clock),
            loader=asymmetric.Loader(loaded=domain.private_keys),
            generate=lambda spec: _generated(spec, slowly),
            checked=lambda private: slowly(lambda: asymmetric.checked(private)),
            identify=self._directory.directory.principal_id,
            settled=self._settled.at((self._directory.directory.changes, self.ring.changes)),
        )

    async def rotate_domain_key(self) -> int:
        """Does the step of the domain key's rotation that is due: replaces the key, or destroys its old versions.

        The domain key encrypts stored key material. Returns the number of KMS keys whose material must be re-encrypted.
        Raises RootKeyError.
        """
        await self.catch_up(0.0)
        self._vault.look()
        await epochs.turn(self._data_dir, self.ring, self._vault.domain(), clocks.now_ms(self._clock))
        self._vault.look()
        return len(epochs.stale(self.ring.every_key(), self._vault.domain()))

    async def catch_up(self, age_s_max: float) -> None:
        """Reads the latest changes of keys and policies, unless the last read was at most `age_s_max` seconds ago."""
        await self._directory.current(age_s_max=age_s_max)
        await self._keys.catch_up(age_s_max=age_s_max)

    async def close(self) -> None:
        """Stops reading the topic `kms.keys`."""
        await self._keys.close()


def check_lane(request: KeyRequested, key: bytes | None, partition: int) -> None:
    """Raises KmsApiError if a KMS request has the wrong record key or is in the wrong partition.

    Without this check, a request could be replayed in another partition: each partition remembers only the ids of its
    own requests.
    """
    lane = signed_requests.lane_of(request.operation, request.access_key_id)
    expected = partitioner.partition_for(lane.encode(), REQUEST_PARTITIONS)
    if request.lane != lane or key != lane.encode() or partition != expected:
        raise KmsApiError(
            "ValidationException", f"the request is in partition {partition}, expected {expected} for lane {lane[:64]}"
        )


def _generated(spec: str, slowly: Slowly) -> bytes:
    """Generates a private key. For RSA, this takes up to a second and runs in a thread."""
    if not spec.startswith("RSA_"):
        return asymmetric.generate(spec)
    made: bytes = slowly(lambda: asymmetric.generate(spec))
    return made


async def open_engine(process: Process) -> KeyEngine:
    """Creates the KeyEngine of this process. Raises RootKeyError if a cryptographic self-test fails."""
    self_tests.run()
    vault = await process.resources.get(open_vault)
    return KeyEngine(process, vault, await process.resources.get(identity.open_directory))
