"""Seal with Shamir's secret sharing: any k of n shares give the root key, fewer give no information.

Each byte of the key is the value at 0 of a random polynomial of degree k-1 over GF(256). A share has the values at one
x, starting at 1. The field is that of AES (x^8 + x^4 + x^3 + x + 1). Shares are not authenticated: a wrong result is
detected when the key set cannot be decrypted. Source: Shamir, "How to Share a Secret", CACM 22(11), 1979; FIPS 197, 4.2
(the field).
"""

from __future__ import annotations

import base64
import binascii
import functools
import hashlib
import secrets
from collections.abc import Callable, Mapping
from typing import NamedTuple, Self

from sixfold_functions.root_key.seals import seal
from sixfold_functions.root_key.seals.seal import (
    KEY_BYTES,
    KeySeal,
    RootKeyError,
    SealedError,
    SealStatus,
    UnsealSecret,
)

SHARES_MAX = 255
"""Number of points in the field, except 0."""


class SharesError(ValueError):
    """A secret cannot be split into shares, or shares cannot be combined. The message says what was expected."""


def multiply(left: int, right: int) -> int:
    """Returns the product in GF(256). Runs in constant time."""
    product = 0
    for bit in range(8):
        product ^= -((right >> bit) & 1) & left
        left = (left << 1) ^ (-(left >> 7) & 0x11B)
    return product


def inverse(value: int) -> int:
    """Returns the multiplicative inverse of `value` in GF(256), which is its 254th power. Raises SharesError for 0."""
    if not value:
        raise SharesError("0 has no inverse")
    return functools.reduce(lambda power, _: multiply(power, value), range(253), value)


def split(secret: bytes, needed: int, total: int, entropy: Callable[[int], bytes]) -> dict[int, bytes]:
    """Splits a secret into `total` shares, of which any `needed` can restore it. Raises SharesError.

    Returns the shares by their number, starting at 1.
    """
    if not (secret and 2 <= needed <= total <= SHARES_MAX):
        raise SharesError(f"expected 2 <= needed <= total <= {SHARES_MAX}, found {needed} of {total}")
    rows = [secret, *(entropy(len(secret)) for _ in range(needed - 1))]

    def at(x: int, index: int) -> int:
        value = 0
        for row in reversed(rows):
            value = multiply(value, x) ^ row[index]
        return value

    return {x: bytes(at(x, index) for index in range(len(secret))) for x in range(1, total + 1)}


def combine(shares: Mapping[int, bytes]) -> bytes:
    """Combines shares to the secret. Too few or wrong shares give a wrong result. Raises SharesError."""
    if not shares or len({len(each) for each in shares.values()}) != 1 or not all(0 < x <= SHARES_MAX for x in shares):
        raise SharesError("expected shares of one length, each with a number from 1 to 255")
    secret = bytearray(len(next(iter(shares.values()))))
    for x, share in shares.items():
        weight = 1
        for other in shares:
            if other != x:
                weight = multiply(weight, multiply(other, inverse(other ^ x)))
        for index, value in enumerate(share):
            secret[index] ^= multiply(weight, value)
    return bytes(secret)


# Format of a share: `sixfold-share-v1:<set>:<needed>:<number>:<base32>:<checksum>`.
# Shares with the same set belong together. The checksum (SHA-256, 32 bits) detects typing errors.

FORMAT = "sixfold-share-v1"


class Share(NamedTuple):
    """One person's part of the root key in Shamir's secret sharing. Shares with the same `set_id` belong together."""

    set_id: str
    needed: int
    number: int
    data: bytes

    def __repr__(self) -> str:
        return f"Share({self.set_id}, {self.number})"


def format_share(share: Share) -> str:
    """Formats a share as a line of text."""
    data = base64.b32encode(share.data).decode().rstrip("=").lower()
    body = f"{FORMAT}:{share.set_id}:{share.needed}:{share.number}:{data}"
    return f"{body}:{_checksum(body)}"


def read(line: str) -> Share:
    """Parses a share. Raises RootKeyError."""
    body, _, checksum = line.strip().lower().rpartition(":")
    parts = body.split(":")
    if len(parts) != 5 or parts[0] != FORMAT or not secrets.compare_digest(checksum.encode(), _checksum(body).encode()):
        raise RootKeyError(
            f"this is not a valid share; expected a complete line that starts with {FORMAT}: and ends with a checksum"
        )
    try:
        data = base64.b32decode(parts[4].upper() + "=" * (-len(parts[4]) % 8))
        share = Share(parts[1], int(parts[2]), int(parts[3]), data)
    except (binascii.Error, ValueError) as error:
        raise RootKeyError("this is not a valid share: its checksum is correct, but its content is not") from error
    if len(data) != KEY_BYTES or not 0 < share.number <= SHARES_MAX:
        raise RootKeyError("this is not a valid share: its checksum is correct, but its content is not")
    return share


def _checksum(body: str) -> str:
    return hashlib.sha256(body.encode()).hexdigest()[:8]


class SharesSeal(KeySeal):
    """A seal that splits the root key into shares for several people (Shamir's secret sharing)."""

    kind = "shares"
    waits_for = "shares"

    def __init__(self, set_id: str, needed: int, total: int) -> None:
        super().__init__()
        self._set_id, self._needed, self._total = set_id, needed, total
        self._given: dict[int, bytes] = {}
        self._lines: tuple[str, ...] = ()

    @classmethod
    def new(cls, needed: int, total: int) -> Self:
        """Creates a seal with a new root key, split into `total` shares. Any `needed` shares recover the key.

        The seal is ready for use. Its method `new_shares` returns the shares. Raises RootKeyError.
        """
        made = cls(secrets.token_hex(4), needed, total)
        key = secrets.token_bytes(KEY_BYTES)
        try:
            parts = split(key, needed, total, secrets.token_bytes)
        except SharesError as error:
            raise RootKeyError(str(error)) from error
        made._lines = tuple(format_share(Share(made._set_id, needed, number, data)) for number, data in parts.items())
        made.open(UnsealSecret(shared_secret=key))
        return made

    @classmethod
    def from_parameters(cls, facts: Mapping[str, str]) -> Self:
        """Creates an instance from `facts`, the share parameters in the root key file. Raises RootKeyError."""
        total = seal.parse_int(facts, "total", 2, SHARES_MAX)
        return cls(facts.get("set", ""), seal.parse_int(facts, "needed", 2, total), total)

    def parameters(self) -> Mapping[str, str]:
        """Returns the id of this set of shares, how many shares exist, and how many are needed."""
        return {"set": self._set_id, "needed": str(self._needed), "total": str(self._total)}

    def new_shares(self) -> tuple[str, ...]:
        """Returns the Shamir shares of the root key if they were just created; otherwise an empty tuple."""
        return self._lines

    def load_key(self, secret: UnsealSecret) -> bytes:
        """Restores the root key from the secret shares in `secret` and the shares given in earlier calls.

        Raises SealedError if there are not enough shares yet.
        """
        for line in secret.shares:
            share = read(line)
            if share.set_id != self._set_id:
                raise RootKeyError(f"share {share.number} belongs to set {share.set_id}, expected set {self._set_id}")
            self._given[share.number] = share.data
        if len(self._given) < self._needed:
            raise SealedError(f"the root key is sealed: {len(self._given)} of {self._needed} shares were entered")
        given, self._given = dict(list(self._given.items())[: self._needed]), {}
        return combine(given)

    def rotate(self, secret: UnsealSecret) -> SharesSeal:
        """Creates a seal with a new key, which is split into the same number of Shamir shares as before."""
        return self.new(self._needed, self._total)

    def status(self) -> SealStatus:
        """Returns whether the root key is sealed, how many shares were entered, and how many unsealing needs."""
        return SealStatus(
            kind=self.kind,
            sealed=self._key is None,
            shares_entered=len(self._given),
            needed=self._needed,
            waits_for=self.waits_for,
        )
