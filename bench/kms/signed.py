"""Signed requests as boto3 makes them: the same headers, the same body, as bytes that are ready to be sent.

boto3 itself signs some 1,500 requests a second; a server that takes more would wait for its client.
"""

from __future__ import annotations

import hashlib
import hmac
import time
import uuid
from dataclasses import dataclass

AGENT = (
    "Boto3/1.45.6 md/Botocore#1.45.6 ua/2.1 os/linux#6.12.48 md/arch#x86_64 lang/python#3.11.2 md/pyimpl#CPython "
    "m/b,e,E,Z,N cfg/retry-mode#standard Botocore/1.45.6"
)
TYPE = "application/x-amz-json-1.1"
COVERED = "content-type;host;x-amz-date;x-amz-security-token;x-amz-target"


@dataclass(kw_only=True)
class Signer:
    """Signs `POST /` for one operation in the name of one session."""

    host: str
    target: str
    access_key: str
    secret: str
    session_token: str
    region: str
    service: str = "kms"

    def __post_init__(self) -> None:
        self._second = 0
        self._stamp = self._scope = ""
        self._key = b""

    def request(self, body: bytes) -> bytes:
        """The whole request."""
        self._refresh_key()
        digest = hashlib.sha256(body).hexdigest()
        canonical = (
            f"POST\n/\n\ncontent-type:{TYPE}\nhost:{self.host}\nx-amz-date:{self._stamp}\n"
            f"x-amz-security-token:{self.session_token}\nx-amz-target:{self.target}\n\n{COVERED}\n{digest}"
        )
        hashed = hashlib.sha256(canonical.encode()).hexdigest()
        signed = f"AWS4-HMAC-SHA256\n{self._stamp}\n{self._scope}\n{hashed}"
        signature = hmac.digest(self._key, signed.encode(), "sha256").hex()
        return (
            f"POST / HTTP/1.1\r\nHost: {self.host}\r\nAccept-Encoding: identity\r\nX-Amz-Target: {self.target}\r\n"
            f"Content-Type: {TYPE}\r\nUser-Agent: {AGENT}\r\nX-Amz-Date: {self._stamp}\r\n"
            f"X-Amz-Security-Token: {self.session_token}\r\n"
            f"Authorization: AWS4-HMAC-SHA256 Credential={self.access_key}/{self._scope}, SignedHeaders={COVERED}, "
            f"Signature={signature}\r\namz-sdk-invocation-id: {uuid.uuid4()}\r\namz-sdk-request: attempt=1; max=3\r\n"
            f"Content-Length: {len(body)}\r\n\r\n"
        ).encode() + body

    def _refresh_key(self) -> None:
        second = int(time.time())
        if second == self._second:
            return
        self._second = second
        self._stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(second))
        day = self._stamp[:8]
        self._scope = f"{day}/{self.region}/{self.service}/aws4_request"
        key = f"AWS4{self.secret}".encode()
        for part in (day, self.region, self.service, "aws4_request"):
            key = hmac.digest(key, part.encode(), "sha256")
        self._key = key
