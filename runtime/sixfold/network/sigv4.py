"""AWS Signature Version 4: signs requests and verifies signatures. Free of I/O.

The signature covers the method, path, query, listed headers and the SHA-256 of the body. Stricter than AWS in two
points: a path must be normalized, and the body must be signed.

Sources: AWS IAM User Guide, "Create a signed AWS API request", "Troubleshoot Signature Version 4".
"""

from __future__ import annotations

import calendar
import functools
import hashlib
import hmac
import re
import time
from collections.abc import Mapping, Sequence
from typing import NamedTuple
from urllib.parse import quote, unquote_to_bytes

from sixfold import errors

ALGORITHM = "AWS4-HMAC-SHA256"
WINDOW_S = 300
"""Maximum age of a signature, and maximum lead of the caller's clock. AWS also uses five minutes."""
PRESIGNED_S_MAX = 900
"""Maximum age of a presigned URL. X-Amz-Expires is ignored, as by STS: Kubernetes clients write 60 s there and use a
URL for 14 minutes. Source: aws-iam-authenticator, `token.go`."""
_CREDENTIAL_PATTERN = re.compile(
    rf"{ALGORITHM} +Credential=([^/\s,]{{1,128}})/(\d{{8}})/([a-zA-Z0-9-]{{1,64}})/([a-zA-Z0-9-]{{1,64}})/aws4_request *, *"
    r"SignedHeaders=([a-z0-9;._-]{1,4096}) *, *",
    re.ASCII,
)
_SIGNATURE = re.compile(r"[0-9a-f]{64}", re.ASCII)
_STAMP = re.compile(r"\d{8}T\d{6}Z", re.ASCII)
_EMPTY_SHA256 = hashlib.sha256().hexdigest()
CACHE_ENTRIES_MAX = 1024
"""Maximum number of entries in each cache: scopes, header names, times and signing keys. A client sends the same
scope in all calls of a day."""
CACHED_CHARS_MAX = 512
CACHED_NAMES_MAX = 32
"""Longer values are not cached, so that callers without credentials cannot fill the memory."""


class SignatureError(errors.SixfoldError):
    """The signature of a request is missing or invalid. `code` is AWS's error code."""

    def __init__(self, code: str, message: str, status: int = 403) -> None:
        super().__init__(message)
        self.code = code
        self.status = status


class AuthorizationHeader(NamedTuple):
    """The parts of an Authorization header."""

    access_key: str
    date: str
    region: str
    service: str
    headers: tuple[str, ...]
    signature: str


class Request(NamedTuple):
    """A received HTTP request, without its body."""

    method: str
    path: str
    """Percent-encoded, without the query."""
    query: str
    headers: Sequence[tuple[str, str]]
    """Names in lower case."""


class SigningInput(NamedTuple):
    """The signing time and the signed headers of a request, as the function `examine` returns them.

    The function `verify` needs them to check the signature.
    """

    stamp: str
    """Time of signing, as written in the request."""
    values: Mapping[str, str]
    """Values of the signed headers, normalized as in the signature."""


def parse(header: str) -> AuthorizationHeader:
    """Parses an Authorization header. Raises SignatureError (IncompleteSignatureException)."""
    covered, _, signature = header.strip().rpartition("Signature=")
    if not _SIGNATURE.fullmatch(signature):
        raise _incomplete_error()
    read = _parse_scope if len(covered) <= CACHED_CHARS_MAX else _parse_scope.__wrapped__
    return AuthorizationHeader(*read(covered), signature)


@functools.lru_cache(maxsize=CACHE_ENTRIES_MAX)
def _parse_scope(covered: str) -> tuple[str, str, str, str, tuple[str, ...]]:
    """Parses an Authorization header without its signature. Raises SignatureError.

    Returns (access key id, date, region, service, names of the signed headers).
    """
    match = _CREDENTIAL_PATTERN.fullmatch(covered)
    if match is None:
        raise _incomplete_error()
    access_key, date, region, service, names = match.groups()
    return access_key, date, region, service, tuple(names.split(";"))


def examine(signed: AuthorizationHeader, request: Request, now_s: float) -> SigningInput:
    """Does the checks of a signed request that need neither the secret key nor the body.

    It checks the signing time, that all required headers are signed, and that the path is normalized. Raises
    SignatureError.
    """
    values = _extract_signed_values(signed, request)
    stamp = values.get("x-amz-date", "")
    if abs(now_s - _parse_signing_time_s(stamp, signed)) > WINDOW_S:
        raise _invalid_error(f"signed at {stamp}, which is more than {WINDOW_S} s from now")
    return SigningInput(stamp, values)


def examine_presigned(
    fields: Mapping[str, str], request: Request, now_s: float
) -> tuple[AuthorizationHeader, Request, SigningInput]:
    """Parses the signature of a presigned URL, and checks its age, signed headers and path.

    `fields` has the query parameters. Returns the arguments for the function `verify`; the returned request has no
    signature in its query. The request's body must be empty. Raises SignatureError.
    """
    algorithm, credential, names, signature, stamp = (
        fields.get(f"X-Amz-{name}", "") for name in ("Algorithm", "Credential", "SignedHeaders", "Signature", "Date")
    )
    signed = parse(f"{algorithm} Credential={credential}, SignedHeaders={names}, Signature={signature}")
    values = {**_extract_signed_values(signed, request), "x-amz-content-sha256": _EMPTY_SHA256}
    if "X-Amz-Security-Token" in fields:
        values["x-amz-security-token"] = fields["X-Amz-Security-Token"]
    if not -WINDOW_S <= now_s - _parse_signing_time_s(stamp, signed) <= PRESIGNED_S_MAX:
        raise _invalid_error(
            f"the URL is valid for {PRESIGNED_S_MAX} s from {stamp}; create a new one, and check the clock"
        )
    query = "&".join(pair for pair in request.query.split("&") if not pair.startswith("X-Amz-Signature="))
    return signed, request._replace(query=query), SigningInput(stamp, values)


def _extract_signed_values(signed: AuthorizationHeader, request: Request) -> dict[str, str]:
    """Returns the values of the signed headers, by name.

    Raises SignatureError if a required header is not signed, a signed one is missing, or the path is not normalized.
    """
    names = (_check_header_names if len(signed.headers) <= CACHED_NAMES_MAX else _check_header_names.__wrapped__)(
        signed.headers
    )
    values: dict[str, str] = {}
    missing = [] if "host" in names else ["host"]
    for name, value in request.headers:
        if name in names:
            text = " ".join(value.split())
            values[name] = f"{values[name]},{text}" if name in values else text
        elif (
            name.startswith("x-amz-") and name != "x-amz-content-sha256"
        ):  # the signature covers the body's hash anyway
            missing.append(name)
    if missing:
        raise _invalid_error(f"the header {min(missing)} must be signed")
    if len(values) < len(names):
        raise _invalid_error(f"the signed header {min(names - values.keys())} is not in the request")
    if any(segment in ("", ".", "..") for segment in request.path.split("/")[1:-1]):
        raise _invalid_error("the path is not normalized")
    return values


def _parse_signing_time_s(stamp: str, signed: AuthorizationHeader) -> int:
    """The time of signing in Unix seconds. Raises SignatureError."""
    if not _STAMP.fullmatch(stamp):
        raise _invalid_error("expected one X-Amz-Date, for example 20141113T170000Z")
    if stamp[:8] != signed.date:
        raise _invalid_error(f"signed at {stamp}, but for another day")
    try:
        return _parse_timestamp(stamp)
    except ValueError as error:
        raise _invalid_error(f"X-Amz-Date {stamp} is not a valid time") from error


@functools.lru_cache(maxsize=CACHE_ENTRIES_MAX)
def _check_header_names(headers: tuple[str, ...]) -> frozenset[str]:
    """The names of signed headers. Raises SignatureError if they are not sorted or not unique."""
    names = frozenset(headers)
    if list(headers) != sorted(names):
        raise _invalid_error("SignedHeaders must be sorted and unique")
    return names


@functools.lru_cache(maxsize=CACHE_ENTRIES_MAX)
def _parse_timestamp(stamp: str) -> int:
    """Converts a time in the format of X-Amz-Date to Unix seconds. Raises ValueError."""
    return calendar.timegm(time.strptime(stamp, "%Y%m%dT%H%M%SZ"))


def verify(
    signed: AuthorizationHeader, request: Request, signing_input: SigningInput, body_sha256: str, secret: str
) -> None:
    """Verifies the signature of a request. Raises SignatureError if it does not match.

    `signed` is the parsed Authorization header. `signing_input` is the result of the function `examine`, which runs
    first.
    """
    stated = signing_input.values.get("x-amz-content-sha256", body_sha256)
    if not hmac.compare_digest(stated.encode(), body_sha256.encode()):
        raise _invalid_error("X-Amz-Content-Sha256 does not match the body, which must be empty for a presigned URL")
    # AWS specifies the normalized query, but botocore signs that of a finished URL as it is. Both have one meaning.
    for query in dict.fromkeys((_normalize_query(request.query), request.query)):
        expected = _compute_signature(signed, request._replace(query=query), signing_input, body_sha256, secret)
        if hmac.compare_digest(expected.encode(), signed.signature.encode()):
            return
    raise _invalid_error("the signature does not match; check the secret, and that no proxy changes the request")


def _normalize_query(query: str) -> str:
    """Decodes each name and value as the gateway reads it, with `+` for a space, and encodes it as AWS specifies."""
    pairs = []
    for pair in filter(None, query.split("&")):
        name, _, value = pair.replace("+", " ").partition("=")
        pairs.append(f"{quote(unquote_to_bytes(name), safe='')}={quote(unquote_to_bytes(value), safe='')}")
    return "&".join(pairs)


def build_auth_headers(
    access_key: str, secret: str, request: Request, body: bytes, service: str, region: str, now_s: float
) -> dict[str, str]:
    """Signs a request with all its headers. Returns the headers to add: X-Amz-Date and Authorization."""
    stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(now_s))
    values = dict(sorted([*request.headers, ("x-amz-date", stamp)]))
    signed = AuthorizationHeader(access_key, stamp[:8], region, service, tuple(values), "")
    body_sha256 = hashlib.sha256(body).hexdigest()
    signature = _compute_signature(signed, request, SigningInput(stamp, values), body_sha256, secret)
    authorization = (
        f"{ALGORITHM} Credential={access_key}/{signed.date}/{region}/{service}/aws4_request, "
        f"SignedHeaders={';'.join(values)}, Signature={signature}"
    )
    return {"X-Amz-Date": stamp, "Authorization": authorization}


def _compute_signature(
    signed: AuthorizationHeader, request: Request, signing_input: SigningInput, body_sha256: str, secret: str
) -> str:
    canonical = build_canonical_request(signed, request, signing_input.values, body_sha256)
    return sign(canonical, secret, signing_input.stamp, signed.service, signed.region)


def sign(canonical: str, secret: str, stamp: str, service: str, region: str) -> str:
    """Returns the signature of a canonical request in hexadecimal. `stamp` is the signing time; it starts with the date."""
    date = stamp[:8]
    scope = f"{date}/{region}/{service}/aws4_request"
    digest = hashlib.sha256(canonical.encode()).hexdigest()
    text = f"{ALGORITHM}\n{stamp}\n{scope}\n{digest}"
    key = derive_signing_key(secret, date, region, service)
    return hmac.digest(key, text.encode(), "sha256").hex()


def build_canonical_request(
    signed: AuthorizationHeader, request: Request, values: Mapping[str, str], body_sha256: str
) -> str:
    """Returns the "canonical request" of Signature Version 4: the request as normalized text, whose hash is signed."""
    path = request.path or "/"
    pairs = sorted(tuple(pair.partition("=")[::2]) for pair in request.query.split("&") if pair)
    return "\n".join(
        (
            request.method,
            path if path == "/" or signed.service == "s3" else quote(path, safe="/~"),  # only S3 encodes it once
            "&".join([f"{name}={value}" for name, value in pairs]),
            *[f"{name}:{values[name]}" for name in signed.headers],
            "",
            ";".join(signed.headers),
            body_sha256,
        )
    )


@functools.lru_cache(maxsize=CACHE_ENTRIES_MAX)
def derive_signing_key(secret: str, date: str, region: str, service: str) -> bytes:
    """Derives the Signature Version 4 signing key from `secret`, for one date, region and service."""
    key = f"AWS4{secret}".encode()
    for part in (date, region, service, "aws4_request"):
        key = hmac.digest(key, part.encode(), "sha256")
    return key


def _incomplete_error() -> SignatureError:
    return SignatureError(
        "IncompleteSignatureException",
        f"expected `{ALGORITHM} Credential=KEY/DATE/REGION/SERVICE/aws4_request, SignedHeaders=…, Signature=…`",
        400,
    )


def _invalid_error(reason: str) -> SignatureError:
    return SignatureError("InvalidSignatureException", f"invalid request signature: {reason}")
