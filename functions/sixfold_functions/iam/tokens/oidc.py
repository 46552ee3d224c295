"""Verifies web identity tokens (OIDC): first the form, then the signature, then the claims.

JWT libraries accept too much, for example invalid base64 or keys that the token itself names. The first step therefore
accepts only the one form that issuers really use. Sources: RFC 7515, RFC 7519, RFC 8725; Wycheproof's
`json_web_signature` vectors.
"""

from __future__ import annotations

import base64
import json
import re
import warnings
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from sixfold.gateway.aws.errors import AwsError
from sixfold.network import base64url
from sixfold_functions.shared.policy import condition_keys
from sixfold_functions.shared.policy.document import reject_duplicates

if TYPE_CHECKING:  # joserfc needs 3 MB, and a system without issuers never uses it
    from joserfc.jwk import ECKey, OKPKey, RSAKey

# JSON Web Key Sets of issuers. Only public signature keys are accepted, each for one algorithm.
# The algorithm depends on the key, not on the token, so that a token cannot choose how it is verified. Source: RFC
# 7517, RFC 7518, RFC 8037.

JWKS_CHARS_MAX = 100_000
KEYS_MAX = 50
RSA_BITS_MIN = 2048
RSA_BITS_MAX = 8192

_PRIVATE = {"d", "p", "q", "dp", "dq", "qi", "oth", "k"}
_ALGORITHMS = {("RSA", ""): "RS256", ("EC", "P-256"): "ES256", ("OKP", "Ed25519"): "EdDSA"}
"""The algorithm of a key, by its `kty` and `crv`."""


class MalformedKeySetError(ValueError):
    """A JWKS is invalid. The message says what was expected and what was found."""


class PublicKey(NamedTuple):
    """A public key that verifies the tokens of an OIDC issuer, with its id and algorithm."""

    key_id: str | None
    algorithm: str
    public: RSAKey | ECKey | OKPKey


class KeySet(NamedTuple):
    """The public keys (JWKS) that verify the tokens of one OIDC issuer."""

    keys: tuple[PublicKey, ...]

    def find(self, key_id: str | None, algorithm: str) -> PublicKey | None:
        """Returns the public key for a JWT whose header has this key id and algorithm, or None.

        A token without a key id is accepted only if the issuer has a single key.
        """
        if key_id is None:
            candidates = list(self.keys) if len(self.keys) == 1 else []
        else:
            candidates = [key for key in self.keys if key.key_id == key_id]
        return next((key for key in candidates if key.algorithm == algorithm), None)


def parse_jwks(text: str, *, lenient: bool = False) -> KeySet:
    """Parses a JWKS. With `lenient`, ignores keys of unsupported types. Raises MalformedKeySetError."""
    if len(text) > JWKS_CHARS_MAX:
        raise MalformedKeySetError(f"the JWKS has {len(text)} characters, expected at most {JWKS_CHARS_MAX}")
    try:
        document = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise MalformedKeySetError(f"the JWKS is not JSON: {error}") from error
    raw = document.get("keys") if isinstance(document, dict) else None
    if not isinstance(raw, list) or not 0 < len(raw) <= KEYS_MAX:
        raise MalformedKeySetError(f'expected {{"keys": […]}} with 1 to {KEYS_MAX} keys')
    usable = [(index, jwk) for index, jwk in enumerate(raw) if not (lenient and _is_unsupported(jwk))]
    keys = tuple(key for index, jwk in usable if (key := _parse_key(index, jwk)) is not None)
    if not keys:
        raise MalformedKeySetError("the JWKS has no signature key; expected RS256, ES256 or Ed25519 keys")
    identifiers = [key.key_id for key in keys]
    if len(set(identifiers)) != len(identifiers) or (len(keys) > 1 and None in identifiers):
        raise MalformedKeySetError("every key in the JWKS needs a unique kid")
    return KeySet(keys)


def _is_unsupported(raw: Any) -> bool:
    """Returns whether the JSON Web Key `raw` is a public key of an unsupported type or algorithm."""
    if not isinstance(raw, dict) or _PRIVATE & set(raw):
        return False
    name = _ALGORITHMS.get((str(raw.get("kty", "")), str(raw.get("crv", ""))))
    return name is None or raw.get("alg", name) not in (name, "Ed25519" if name == "EdDSA" else name)


def _parse_key(index: int, raw: Any) -> PublicKey | None:
    """Parses one JSON Web Key. Returns None if the key is not for verifying signatures. Raises MalformedKeySetError."""
    from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
    from joserfc.errors import JoseError, SecurityWarning
    from joserfc.jwk import ECKey, OKPKey, RSAKey

    if not isinstance(raw, dict):
        raise MalformedKeySetError(f"key {index}: expected an object, found {type(raw).__name__}")
    if _PRIVATE & set(raw):
        raise MalformedKeySetError(
            f"key {index}: it contains private key material; register only public keys, and replace this key"
        )
    operations = raw.get("key_ops", ["verify"])
    if not isinstance(operations, list) or not all(isinstance(raw.get(name, ""), str) for name in ("kty", "crv")):
        raise MalformedKeySetError(f"key {index}: expected strings as kty and crv, and a list as key_ops")
    if raw.get("use", "sig") != "sig" or "verify" not in operations:
        return None
    algorithm = _ALGORITHMS.get((raw.get("kty", ""), raw.get("crv", "")))
    if algorithm is None:
        raise MalformedKeySetError(
            f"key {index}: kty {raw.get('kty')!r}, crv {raw.get('crv')!r}; expected RSA, EC P-256 or OKP Ed25519"
        )
    if raw.get("alg", algorithm) not in (algorithm, "Ed25519" if algorithm == "EdDSA" else algorithm):
        raise MalformedKeySetError(f"key {index}: alg is {raw['alg']!r}, expected {algorithm} for a key of this kind")
    key_id = raw.get("kid")
    if key_id is not None and (not isinstance(key_id, str) or not key_id):
        raise MalformedKeySetError(f"key {index}: kid is not a string")
    material = {name: value for name, value in raw.items() if name in ("kty", "crv", "x", "y", "n", "e")}
    classes: dict[str, type[RSAKey | ECKey | OKPKey]] = {"RSA": RSAKey, "EC": ECKey, "OKP": OKPKey}
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", SecurityWarning)  # small keys are rejected below
            public = classes[raw["kty"]].import_key(material)
            native = public.public_key
    except (JoseError, ValueError, KeyError, TypeError) as error:
        raise MalformedKeySetError(f"key {index}: not a valid {raw['kty']} public key") from error
    if isinstance(native, RSAPublicKey) and not RSA_BITS_MIN <= native.key_size <= RSA_BITS_MAX:
        raise MalformedKeySetError(f"key {index}: {native.key_size} bits, expected {RSA_BITS_MIN} to {RSA_BITS_MAX}")
    return PublicKey(key_id, algorithm, public)


TOKEN_CHARS_MAX = 20_000
"""The same limit as in botocore's model of WebIdentityToken."""
LEEWAY_S = 60
"""Allowed difference between the clocks of issuer and gateway."""
LIFETIME_MAX_S = 24 * 3600
"""Maximum lifetime of a token."""
TEXT_CHARS_MAX = 256
"""Maximum length of a claim that becomes a principal tag; the same as for AWS's session tags."""
TAGS_MAX = 50
"""Maximum number of claims that become principal tags; the same as for AWS's session tags."""
NUMBER_CHARS_MAX = 32
"""Maximum length of a number. Enough for 64-bit integers and floats; longer ones would only cost CPU time."""
DATE_S_MAX = 253_402_300_800
"""The year 10000, as an upper limit for dates."""

_SEGMENT = re.compile(r"[A-Za-z0-9_-]+\Z")
_HEADER_KEYS = {"alg", "kid", "typ"}
_REGISTERED = {"iss", "aud", "exp", "iat", "nbf", "jti"}


class Issuer(NamedTuple):
    """A registered issuer of OIDC tokens: its URL, the audiences that its tokens may name, and its public keys."""

    url: str
    audiences: tuple[str, ...]
    keys: KeySet
    fetched: bool = False
    """Whether its keys are fetched from the issuer (`sts/jwks_fetcher.py`). Otherwise they were registered with it."""
    once: bool = False
    """Whether each of its tokens can be used for one session only (`sts/service.py`)."""


class Identity(NamedTuple):
    """The issuer, subject, audience and claims of a verified OpenID Connect token."""

    issuer: str
    subject: str
    audience: str
    claims: Mapping[str, tuple[str, ...]]
    """All claims that are strings, numbers, booleans or lists of them, converted to strings. Includes `sub`."""
    once: str | None = None
    """If the token can be used for one session only, its `jti`, or an empty string if it has none. Otherwise None."""


class Jws(NamedTuple):
    """A JSON Web Signature (JWS) whose header is parsed. Its signature is not verified yet."""

    text: str
    algorithm: str
    key_id: str | None
    payload: bytes


class UnverifiedToken(NamedTuple):
    """A parsed web identity token (JWT). Its signature and claims are not verified yet."""

    signed: Jws
    issuer: str
    payload: Mapping[str, Any]


def _invalid_token_error(message: str) -> AwsError:
    return AwsError("InvalidIdentityToken", message)


def parse_token(token: str) -> UnverifiedToken:
    """Parses a token without verifying it. Raises AwsError (InvalidIdentityToken)."""
    signed = parse_jws(token)
    body = _parse_object(signed.payload, "payload")
    issuer = body.get("iss")
    if not isinstance(issuer, str) or not issuer:
        raise _invalid_token_error("The token has no iss")
    return UnverifiedToken(signed, issuer, body)


def parse_jws(token: str) -> Jws:
    """Parses a JWS in compact serialization without verifying it.

    Raises AwsError (InvalidIdentityToken).
    """
    if len(token) > TOKEN_CHARS_MAX:
        raise _invalid_token_error(f"The token has {len(token)} characters, expected at most {TOKEN_CHARS_MAX}")
    segments = token.split(".")
    if len(segments) != 3:
        raise _invalid_token_error(f"The token has {len(segments)} segments, expected 3")
    header = _decode(segments[0])
    payload = _decode(segments[1])
    _ = _decode(segments[2])
    head = _parse_object(header, "header")
    unknown = sorted(set(head) - _HEADER_KEYS)
    if unknown:
        raise _invalid_token_error(f"The token's header has {unknown[0]!r}, expected alg, kid and typ only")
    algorithm = head.get("alg")
    key_id = head.get("kid")
    if not isinstance(algorithm, str) or not isinstance(head.get("typ", "JWT"), str):
        raise _invalid_token_error("The token's header has no alg, or typ is not a string")
    if key_id is not None and not isinstance(key_id, str):
        raise _invalid_token_error("The token's kid is not a string")
    return Jws(token, algorithm, key_id, payload)


def _decode(segment: str) -> bytes:
    if not _SEGMENT.match(segment) or len(segment) % 4 == 1:
        raise _invalid_token_error("The token is not base64url without padding")
    data = base64url.decode(segment)
    if base64.urlsafe_b64encode(data).rstrip(b"=").decode() != segment:
        raise _invalid_token_error("The token is not canonical base64url")
    return data


def _parse_object(data: bytes, part: str) -> dict[str, Any]:

    def reject(constant: str) -> Any:
        raise ValueError(f"{constant} is not valid JSON")

    def parse_number(text: str) -> int | float:
        if len(text) <= NUMBER_CHARS_MAX:
            number = int(text) if text.lstrip("-").isdecimal() else float(text)
            if abs(number) < float("inf"):
                return number
        raise _invalid_token_error(
            f"The token's {part} has the number {text[:NUMBER_CHARS_MAX]}, which is too large or too long"
        )

    try:
        value = json.loads(
            data.decode(),
            object_pairs_hook=reject_duplicates,
            parse_constant=reject,
            parse_int=parse_number,
            parse_float=parse_number,
        )
        json.dumps(value, ensure_ascii=False).encode()  # a lone surrogate is not valid text and could not be recorded
    except (ValueError, RecursionError) as error:
        raise _invalid_token_error(f"The token's {part} is not a JSON object") from error
    if not isinstance(value, dict):
        raise _invalid_token_error(f"The token's {part} is not a JSON object")
    return value


def verify(token: str, issuers: Mapping[str, Issuer], now_s: float) -> Identity:
    """Verifies a token at `now_s` and returns its identity. Raises AwsError with AWS's codes."""
    unverified = parse_token(token)
    issuer = issuers.get(unverified.issuer)
    if issuer is None:
        raise _invalid_token_error(
            "No OpenIDConnect provider found in your account for " + unverified.issuer[:TEXT_CHARS_MAX]
        )
    verify_signature(unverified.signed, issuer.keys)
    return _verify_claims(issuer, unverified.payload, now_s)


def verify_signature(signed: Jws, key_set: KeySet) -> None:
    """Verifies the signature of a token with the key in `key_set` that its header names.

    Raises AwsError (InvalidIdentityToken).
    """
    from joserfc import jws
    from joserfc.errors import JoseError, SecurityWarning

    key = key_set.find(signed.key_id, signed.algorithm)
    if key is None:
        raise _invalid_token_error("Couldn't retrieve verification key from your identity provider")
    try:
        with warnings.catch_warnings():
            # RFC 9864 renames EdDSA to Ed25519. Issuers still write EdDSA, and the key determines the curve.
            warnings.simplefilter("ignore", SecurityWarning)
            jws.deserialize_compact(signed.text, key.public, algorithms=[key.algorithm])
    except (JoseError, ValueError) as error:
        raise _invalid_token_error("The token's signature does not match the issuer's key") from error


def _verify_claims(issuer: Issuer, payload: Mapping[str, Any], now_s: float) -> Identity:
    expires = _parse_date(payload, "exp")
    issued = _parse_date(payload, "iat")
    earliest = _parse_date(payload, "nbf", required=False)
    if now_s >= expires + LEEWAY_S:
        raise AwsError(
            "ExpiredTokenException", f"Token expired: current date/time {int(now_s)} is after {int(expires)}"
        )
    if issued > now_s + LEEWAY_S or (earliest is not None and earliest > now_s + LEEWAY_S):
        raise _invalid_token_error("The token is not valid yet: iat or nbf is in the future")
    if expires - issued > LIFETIME_MAX_S:
        raise _invalid_token_error(
            f"The token is valid for {int(expires - issued)} s, expected at most {LIFETIME_MAX_S} s"
        )
    duplicates = condition_keys.find_case_duplicates(payload)
    if duplicates:
        names_text = " and ".join(repr(name[:TEXT_CHARS_MAX]) for name in duplicates)
        raise _invalid_token_error(
            f"The token has the claims {names_text}, which differ only in case; policies cannot distinguish them"
        )
    audience = _match_audience(issuer.audiences, payload.get("aud"))
    subject = payload.get("sub")
    if not isinstance(subject, str) or not 0 < len(subject) <= TEXT_CHARS_MAX:
        raise _invalid_token_error(f"The token has no sub with 1 to {TEXT_CHARS_MAX} characters")
    jti = payload.get("jti")
    token_id = jti if isinstance(jti, str) else ""
    once = token_id if issuer.once else None
    return Identity(issuer.url, subject, audience, _extract_claims(payload), once)


def _parse_date(payload: Mapping[str, Any], name: str, *, required: bool = True) -> float:
    value = payload.get(name)
    if value is None and not required:
        return 0.0
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < DATE_S_MAX:
        raise _invalid_token_error(f"The token's {name} is missing or not a valid time")
    return value


def _match_audience(allowed: Sequence[str], claim: Any) -> str:
    audiences = claim if isinstance(claim, list) else [claim]
    for audience in audiences:
        if isinstance(audience, str) and audience in allowed:
            return audience
    raise _invalid_token_error("Incorrect token audience")


def _extract_claims(payload: Mapping[str, Any]) -> dict[str, tuple[str, ...]]:
    claims: dict[str, tuple[str, ...]] = {}
    for name, value in payload.items():
        values = value if isinstance(value, list) else [value]
        texts = tuple(_to_text(element) for element in values if isinstance(element, str | int | float))
        if name in _REGISTERED or not texts or len(texts) != len(values):
            continue
        if len(name) > TEXT_CHARS_MAX or any(len(text) > TEXT_CHARS_MAX for text in texts) or len(texts) > TAGS_MAX:
            raise AwsError(
                "PackedPolicyTooLarge", f"The claim {name[:32]!r} is larger than {TEXT_CHARS_MAX} characters"
            )
        claims[name] = texts
    if len(claims) > TAGS_MAX:
        raise AwsError("PackedPolicyTooLarge", f"The token has {len(claims)} claims, expected at most {TAGS_MAX}")
    return claims


def _to_text(value: str | int | float) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)
