"""Evaluates KMS requests with this process's view of keys, policies and the root key.

It authenticates the session and collects the data that `signed_requests.py` and the operations need.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from sixfold.bus import partitioner
from sixfold.gateway.aws.errors import AwsError
from sixfold.machine import clock as clocks
from sixfold.process import Process
from sixfold_events.types.kms import KeyRequested
from sixfold_functions.iam import client as identity
from sixfold_functions.kms.access.authorization import check_region
from sixfold_functions.kms.access.call import Call, Caller, Change, OperationContext, Outcome
from sixfold_functions.kms.access.decision_cache import DecisionCache
from sixfold_functions.kms.crypto import asymmetric
from sixfold_functions.kms.keys import domain_key_rotation
from sixfold_functions.kms.keys.key_store import KeyStore
from sixfold_functions.kms.operations import table
from sixfold_functions.kms.serve import signed_requests
from sixfold_functions.kms.topics import REQUEST_PARTITIONS
from sixfold_functions.shared.root_key.root_key import RootKeyError
from sixfold_functions.shared.root_key.vault import Vault, open_vault

FRESH_S = identity.FRESH_S
"""Maximum age in seconds of the keys and policies on which a decision is based. Before a request is rejected, it is
evaluated again with the latest ones."""


CALLERS_MAX = 1_000
"""Number of callers in the cache. The oldest are removed first."""

KINDS = {identity.ROOT: "Root", identity.USER: "IAMUser", identity.FEDERATED: "FederatedUser"}
"""CloudTrail's names for the kinds of sessions. All others are `AssumedRole`."""
RunBlocking = Callable[[Callable[[], Any]], Any]
"""Runs a slow function in a thread and returns its result."""


class _BlockingWorkError(Exception):
    """Signals that a request cannot be handled until slow work is done, such as generating an RSA key."""

    def __init__(self, work: Callable[[], Any]) -> None:
        super().__init__()
        self.work = work


class AuthenticatedSession(NamedTuple):
    """A verified caller and the secret key of its session."""

    caller: identity.Caller
    secret: str

    @property
    def session(self) -> identity.Session:
        """The caller's session."""
        return self.caller.session

    def __repr__(self) -> str:
        return f"AuthenticatedSession({self.session.access_key_id})"


class KeyEngine:
    """Authenticates and performs KMS requests with the keys and policies that this process has read."""

    def __init__(self, process: Process, vault: Vault, directory: identity.DirectoryView) -> None:
        self.key_store = KeyStore()
        self._decision_cache = DecisionCache()
        self._callers: dict[tuple[int, str, str, bool], tuple[identity.Session, Caller]] = {}
        self._vault = vault
        self._directory = directory
        self._keys = process.create_topic_view("kms.keys", self.key_store.apply)
        self._clock = process.clock
        self._clock_guard = process.clock_guard
        self._data_dir = process.data_dir

    def authenticate(self, request: KeyRequested) -> AuthenticatedSession:
        """Decrypts the session token in a request. Returns the session with its secret key. Raises AwsError."""
        keys = self._load_session_keys()
        session = identity.open_token(keys, request.access_key_id, request.session_token)
        # A request that a client published itself has no address and no TLS. The gateway seals both into the token.
        caller = identity.Caller(
            session=session,
            source_ip=session.forwarded_source_ip,
            is_tls=session.is_forwarded_from_tls,
            region=request.region,
        )
        return AuthenticatedSession(caller, identity.derive_secret(keys, session.access_key_id))

    def create_operator_session(self, name: str) -> AuthenticatedSession:
        """Creates a session with the operator's (root) identity, for one KMS call that the system itself makes.

        Raises AwsError.
        """
        now_s = int(self._clock.now())
        session = identity.create_operator_session(name, now_s, identity.generate_access_key_id(os.urandom))
        return self.with_secret(identity.Caller.without_connection(session))

    def with_secret(self, caller: identity.Caller) -> AuthenticatedSession:
        """Returns `caller` together with its secret access key. Raises AwsError."""
        secret = identity.derive_secret(self._load_session_keys(), caller.session.access_key_id)
        return AuthenticatedSession(caller, secret)

    def sign_request(self, request: KeyRequested, authenticated: AuthenticatedSession) -> KeyRequested:
        """Returns `request` signed with the credentials of the given session. Raises AwsError."""
        caller = authenticated.caller
        session = msgspec.structs.replace(
            caller.session, forwarded_source_ip=caller.source_ip, is_forwarded_from_tls=caller.is_tls
        )
        credentials = identity.mint(self._load_session_keys(), session, os.urandom)
        unsigned = msgspec.structs.replace(
            request,
            access_key_id=credentials.access_key_id,
            session_token=credentials.session_token,
            signed_at_ms=clocks.now_ms(self._clock),
        )
        return msgspec.structs.replace(unsigned, signature=signed_requests.sign(authenticated.secret, unsigned))

    def _load_session_keys(self) -> identity.SessionKeys:
        try:
            return identity.SessionKeys(*self._vault.get_session_keys())
        except RootKeyError as error:
            raise AwsError("KMSInternalException", "The key service cannot open its root key.") from error

    def verify_caller(self, authenticated: AuthenticatedSession, request: KeyRequested) -> Caller:
        """Verifies the request's signature and returns the caller. Raises AwsError."""
        caller = self.build_caller(authenticated)
        signed_requests.check_signature(request, caller)
        return caller

    def build_caller(self, authenticated: AuthenticatedSession) -> Caller:
        """Returns the caller that a session represents, with its current permissions."""
        caller = authenticated.caller
        session = authenticated.session
        return Caller(
            arn=identity.format_session_arn(session),
            kind=KINDS.get(session.kind, "AssumedRole"),
            role=session.role,
            issuer=session.issuer,
            subject=session.subject,
            issued_at_s=session.issued_at_s,
            secret=authenticated.secret,
            authorize=lambda action, resource, context: identity.authorize(
                caller, action, resource, context, directory=self._directory.directory, now_s=self._clock.now()
            ),
            get_conditions=lambda: identity.build_principal_context(
                self._directory.directory, caller, self._clock.now()
            ),
            names=identity.list_arns(session),
            unique_id=session.principal_id,
            access_key_id=session.access_key_id,
        )

    def get_caller(self, session: identity.Session, source_ip: str, region: str, *, is_tls: bool) -> Caller:
        """Returns the Caller object for a session, from a cache if possible.

        Requests with the same session and address get the same object, because authorization results are cached per
        object.
        """
        cache_key = id(session), source_ip, region, is_tls
        cached = self._callers.get(cache_key)
        if cached is None:
            caller = identity.Caller(session=session, source_ip=source_ip, is_tls=is_tls, region=region)
            cached = (session, self.build_caller(AuthenticatedSession(caller, "")))
            if len(self._callers) >= CALLERS_MAX:
                del self._callers[next(iter(self._callers))]
            self._callers[cache_key] = cached  # keeps a reference to the session, so that its id() is not reused
        return cached[1]

    def check_time(self, authenticated: AuthenticatedSession, request: KeyRequested) -> None:
        """Raises AwsError if the session or the signature has expired."""
        identity.check_time(authenticated.session, self._clock.now())
        signed_requests.check_fresh(request, clocks.now_ms(self._clock))

    async def perform(
        self,
        request: KeyRequested,
        parameters: Mapping[str, Any],
        caller: Caller,
        recent: Sequence[Change] = (),
    ) -> Outcome:
        """Performs an authenticated request. Raises AwsError.

        `recent` has changes by earlier requests that may not be in the topic `kms.keys` yet. Their commit can still
        fail, so they must not get into this process's keys or cached decisions.
        """
        if signed_requests.is_mutating(request.operation):  # a new epoch may have started since the last check
            self._vault.invalidate()

        def decide(run_blocking: RunBlocking) -> Outcome:
            service = self._build_context(run_blocking)
            if recent:
                service = service._replace(key_store=self.key_store.with_events(recent), decision_cache=None)
            return signed_requests.perform(request, parameters, caller, service)

        return await self._run_with_latest_data(decide)

    async def perform_read(self, operation: str, parameters: Mapping[str, Any], region: str, caller: Caller) -> Outcome:
        """Performs an operation that does not change keys, aliases or grants. Raises AwsError."""

        check_region(region)

        def decide(run_blocking: RunBlocking) -> Outcome:
            return table.run(
                Call(
                    operation, parameters, self.key_store.get_region(region), caller, self._build_context(run_blocking)
                )
            )

        return await self._run_with_latest_data(decide)

    async def _run_with_latest_data(self, decide: Callable[[RunBlocking], Outcome]) -> Outcome:
        """Runs the KMS operation `decide`. If it is rejected, loads the latest keys and policies and runs it again."""
        await self.catch_up(FRESH_S)
        try:
            return await self._run(decide)
        except AwsError:
            await self.catch_up(0.0)
            return await self._run(decide)

    @staticmethod
    async def _run(decide: Callable[[RunBlocking], Outcome]) -> Outcome:
        """Runs `decide` without blocking the event loop with slow work, such as generating an RSA key.

        `decide` gets a callback and passes slow work to it. The callback stops `decide` with an exception, and the work
        runs in a thread. Then `decide` runs again, and this time the callback returns the result of the work.
        """
        ready: list[asyncio.Future[Any]] = []

        def run_blocking(work: Callable[[], Any]) -> Any:
            if not ready:
                raise _BlockingWorkError(work)
            return ready.pop().result()

        while True:
            try:
                return decide(run_blocking)
            except _BlockingWorkError as blocked:
                ready.append(asyncio.ensure_future(asyncio.to_thread(blocked.work)))
                await asyncio.wait(ready)

    def _build_context(self, run_blocking: RunBlocking) -> OperationContext:
        try:
            domain = self._vault.get_domain_keys()
        except RootKeyError as error:
            raise AwsError("KMSInternalException", "The key service cannot open its root key.") from error
        return OperationContext(
            key_store=self.key_store,
            domain=domain,
            entropy=os.urandom,
            now_ms=clocks.now_ms(self._clock),
            loader=asymmetric.PrivateKeyCache(loaded=domain.private_keys),
            clock_guard=self._clock_guard,
            generate=lambda spec: _generate_private_key(spec, run_blocking),
            validate_private_key=lambda private: run_blocking(lambda: asymmetric.validate_private_key(private)),
            identify=self._directory.directory.find_principal_id,
            decision_cache=self._decision_cache.sync_to_version(
                (self._directory.directory.changes, self.key_store.changes)
            ),
        )

    async def rotate_domain_key(self) -> int:
        """Does the step of the domain key's rotation that is due: replaces the key, or destroys its old versions.

        The domain key encrypts stored key material. Returns the number of KMS keys whose material must be re-encrypted.
        Raises RootKeyError.
        """
        await self.catch_up(0.0)
        self._vault.invalidate()
        await domain_key_rotation.advance_rotation(
            self._data_dir,
            self.key_store,
            self._vault.get_domain_keys(),
            now_ms=clocks.now_ms(self._clock),
            cutoff_ms=self._clock_guard.compute_cutoff_ms(domain_key_rotation.GRACE_MS),
        )
        self._vault.invalidate()
        return len(domain_key_rotation.find_stale_keys(self.key_store.iter_keys(), self._vault.get_domain_keys()))

    async def catch_up(self, age_s_max: float) -> None:
        """Reads the latest changes of keys and policies, unless the last read was at most `age_s_max` seconds ago."""
        await self._directory.read_current(age_s_max=age_s_max)
        await self._keys.catch_up(age_s_max=age_s_max)

    async def close(self) -> None:
        """Stops reading the topic `kms.keys`."""
        await self._keys.close()


def check_partition(request: KeyRequested, key: bytes | None, partition: int) -> None:
    """Raises AwsError if a KMS request has the wrong record key or is in the wrong partition.

    Without this check, a request could be replayed in another partition: each partition remembers only the ids of its
    own requests.
    """
    partition_key = signed_requests.build_partition_key(request.operation, request.access_key_id)
    expected = partitioner.select_partition(partition_key.encode(), REQUEST_PARTITIONS)
    if request.partition_key != partition_key or key != partition_key.encode() or partition != expected:
        raise AwsError(
            "ValidationException",
            f"the request is in partition {partition}, expected {expected} for partition key {partition_key[:64]}",
        )


def _generate_private_key(spec: str, run_blocking: RunBlocking) -> bytes:
    """Generates a private key. For RSA, this takes up to a second and runs in a thread."""
    if not spec.startswith("RSA_"):
        return asymmetric.generate(spec)
    private_key: bytes = run_blocking(lambda: asymmetric.generate(spec))
    return private_key


async def open_engine(process: Process) -> KeyEngine:
    """Creates the KeyEngine of this process."""
    vault = await process.resources.get(open_vault)
    return KeyEngine(process, vault, await process.resources.get(identity.open_directory))
