#!/usr/bin/env bash
# boto3 1.45.8 sends the same PutObject with another body over https than over http.
#
# Expected: the same request with both schemes, so that an S3 endpoint that works over http also works with TLS. Seen: over
# http, the body is the object, and its SHA-256 is signed. Over https, the body is framed as `aws-chunked` with a checksum in
# a trailer, and the signed value is the text STREAMING-UNSIGNED-PAYLOAD-TRAILER. A server that verifies the body's hash
# rejects the request; one that does not would store the frames as part of the object.
#
# Way out: decode the frames in the server, or give the client `request_checksum_calculation="when_required"`.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work/env"
"$work/env/bin/pip" install --quiet --disable-pip-version-check boto3==1.45.8 botocore==1.45.8
"$work/env/bin/python" - <<'PY'
import hashlib

import boto3
from botocore.config import Config


class Captured(Exception):
    pass


def capture(request, **_):
    body = request.body.read() if hasattr(request.body, "read") else request.body
    raise Captured(request.headers["X-Amz-Content-SHA256"].decode(), body)


def put(scheme, **options):
    config = Config(retries={"total_max_attempts": 1}, **options)
    client = boto3.client(
        "s3", "us-east-1", endpoint_url=f"{scheme}://127.0.0.1:1", aws_access_key_id="a", aws_secret_access_key="b", config=config
    )
    client.meta.events.register("before-send", capture)
    try:
        client.put_object(Bucket="bucket", Key="key", Body=b"hello")
    except Captured as captured:
        print(scheme, options, *captured.args)
        return captured.args


assert put("http") == (hashlib.sha256(b"hello").hexdigest(), b"hello")
signed, body = put("https")
assert signed == "STREAMING-UNSIGNED-PAYLOAD-TRAILER", "it signs the body now"
assert body.startswith(b"5\r\nhello\r\n0\r\nx-amz-checksum-"), "it no longer frames the body"
assert put("https", request_checksum_calculation="when_required")[1] == b"hello"
PY
