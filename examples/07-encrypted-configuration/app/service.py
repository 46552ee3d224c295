"""A service that gives data keys to callers who know its password. sops puts the password in its environment."""

import base64
import hmac
import json
import os
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import boto3

AUTHORIZATION = b"Basic " + base64.b64encode(f"greeter:{os.environ['PASSWORD']}".encode())
kms = boto3.client("kms")  # finds the instance's role, the gateway and the region in the environment


def generate_data_key() -> dict[str, str]:
    key = kms.generate_data_key(KeyId="alias/greeter", KeySpec="AES_256", EncryptionContext={"application": "greeter"})
    return {"key": key["KeyId"], "encrypted_data_key": base64.b64encode(key["CiphertextBlob"]).decode()}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path == "/health":
            generate_data_key()
            self.respond(HTTPStatus.OK, {"status": "ok"})
        elif hmac.compare_digest(self.headers.get("Authorization", "").encode(), AUTHORIZATION):
            self.respond(HTTPStatus.OK, generate_data_key())
        else:
            self.respond(HTTPStatus.UNAUTHORIZED, {"error": "expected the user greeter and its password"})

    def respond(self, status: HTTPStatus, document: dict[str, str]) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("WWW-Authenticate", 'Basic realm="greeter"')
        self.end_headers()
        self.wfile.write(f"{json.dumps(document)}\n".encode())


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", 8080), Handler).serve_forever()
