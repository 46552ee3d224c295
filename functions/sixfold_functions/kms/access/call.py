"""The input and the result of a KMS operation."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from sixfold_events.types.kms import AliasChanged, GrantChanged, KeyChanged
from sixfold_functions.kms.access.decision_cache import DecisionCache
from sixfold_functions.kms.crypto import asymmetric
from sixfold_functions.kms.keys import key_store
from sixfold_functions.kms.keys.key_store import KeyStore, Region
from sixfold_functions.shared.policy import document as policies
from sixfold_functions.shared.policy.document import Verdict, select_caller_arns
from sixfold_functions.shared.root_key.file_format import DomainKeys

Change = KeyChanged | AliasChanged | GrantChanged
Context = Mapping[str, tuple[str, ...]]


@dataclass(frozen=True, eq=False)
class Caller:
    """The caller of an operation. Compared by identity, because `DecisionCache` stores results per caller."""

    arn: str
    kind: str
    """`AssumedRole`, `IAMUser`, `FederatedUser` or `Root`."""
    role: str
    issuer: str
    subject: str
    issued_at_s: int
    secret: str
    authorize: Callable[[str, str, Context], Verdict]
    """Evaluates the caller's own policies for (action, resource ARN, condition keys)."""
    get_conditions: Callable[[], Context] = dict
    """Returns the condition keys that describe the caller now."""
    access_key_id: str = ""
    names: tuple[str, ...] = ()
    """Other ARNs by which policies and grants can refer to the caller."""
    unique_id: str = ""
    """Unique id of the role or user. It distinguishes a new role from a deleted one with the same name."""

    def __repr__(self) -> str:
        return f"Caller({self.arn})"

    @property
    def arns(self) -> tuple[str, ...]:
        """All ARNs by which policies and grants can refer to the caller."""
        role = (f"arn:aws:iam::{key_store.ACCOUNT}:role/{self.role}",) if self.role else ()
        return (self.arn, *(self.names or role))

    def get_matching_arns(self, principal_ids: Mapping[str, str]) -> tuple[str, ...]:
        """Returns the ARNs by which a stored policy or grant refers to this caller.

        `principal_ids` maps ARNs to the unique ids that were stored with the policy or grant.
        """
        return select_caller_arns(self.arns, self.unique_id, principal_ids)


class ClockGuard(Protocol):
    """Tells how much time has certainly passed on this machine. See `sixfold.clock_guard.ClockGuard`."""

    @property
    def id(self) -> str: ...

    def compute_cutoff_ms(self, age_ms: int) -> int: ...

    def compute_certain_now_ms(self) -> int: ...


class OperationContext(NamedTuple):
    """What KMS operations work with: the key store, the keys that encrypt key material, randomness and the time."""

    key_store: KeyStore
    domain: DomainKeys
    entropy: Callable[[int], bytes]
    now_ms: int
    loader: asymmetric.PrivateKeyCache
    clock_guard: ClockGuard
    generate: Callable[[str], bytes] = asymmetric.generate
    """Generates a private key for a key spec."""
    validate_private_key: Callable[[bytes], tuple[str, bytes]] = asymmetric.validate_private_key
    """Validates an imported private key. Returns (key spec, private key)."""
    decision_cache: DecisionCache | None = None
    """Cache of authorization results."""
    identify: policies.Identify = lambda _: ""
    """Returns the unique id of the principal with this ARN."""
    request_digest: bytes = b""
    """Identifies a request on the bus. After a crash on Kafka, it can be handled again."""


class Call(NamedTuple):
    """One KMS API request: the operation, its parameters, the region and the caller."""

    operation: str
    parameters: Mapping[str, Any]
    """Parameters as in AWS's API."""
    region: Region
    caller: Caller
    service: OperationContext
    is_mutating: bool = False
    """Whether the operation may store the key that it has looked up."""

    def get(self, name: str, default: Any = None) -> Any:
        """Returns the request's parameter `name`, or `default` if the request does not have it."""
        return self.parameters.get(name, default)


@dataclass(frozen=True)
class Outcome:
    """The result of a successful KMS operation: the response, the key that was used, and the changes to store."""

    result: Mapping[str, Any] = field(default_factory=dict)
    """Response as in AWS's API."""
    arn: str = ""
    """ARN of the key that was used."""
    changes: Sequence[Change] = ()
    source_arn: str = ""
    """For ReEncrypt, the ARN of the key that decrypted the input."""


def build_outcome(key: KeyChanged, **members: Any) -> Outcome:
    """Returns the result of an operation that has used `key`. Its response has `members`, and the ARN as `KeyId`."""
    arn = key_store.format_key_arn(key)
    return Outcome({**members, "KeyId": arn}, arn)
