"""The clients that people have, each unchanged and told by environment variables alone: an endpoint, a role, a token.

Every signature is checked; the credentials are a session's that the client itself asks for with its token.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import json
import shutil
import subprocess
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import httpx
import pytest
from tests.cloud.clients import peers
from tests.cloud.clients.conftest import PROGRAMS, REGION, Cloud, RunClient, create_key
from tests.cloud.iam import principals
from tests.support import brokers, waiting
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold.gateway.aws.errors import AwsError
from sixfold_functions.iam.client import format_role_arn
from sixfold_functions.iam.tokens import oidc

WEB_IDENTITY = ("AWS_ROLE_ARN", "AWS_WEB_IDENTITY_TOKEN_FILE")
INSTALLING = pytest.mark.timeout(900)  # the first time on a machine


@INSTALLING
@pytest.mark.slow
def test_the_aws_command_line_uses_keys(
    run_client: RunClient, python_of: Callable[[str], str], key: str, tmp_path: Path
) -> None:
    """As scripts have it: `file://` and `fileb://`, blobs in base64, an exit code and AWS's sentence for a rejection."""
    aws = (python_of(peers.AWSCLI), "-m", "awscli", "kms")
    secret = tmp_path / "secret"
    secret.write_bytes(b"hello")
    bound = ("--encryption-context", "topic=payments")
    sealed = run_client(*aws, "encrypt", "--key-id", key, "--plaintext", f"fileb://{secret}", *bound)
    blob = tmp_path / "blob"
    blob.write_bytes(base64.b64decode(sealed["CiphertextBlob"]))
    opened = run_client(*aws, "decrypt", "--ciphertext-blob", f"fileb://{blob}", *bound)
    assert (base64.b64decode(opened["Plaintext"]), opened["KeyId"]) == (b"hello", key)
    rejected = run_client(*aws, "decrypt", "--ciphertext-blob", f"fileb://{blob}", code=255)
    assert "An error occurred (InvalidCiphertextException) when calling the Decrypt operation" in rejected


@INSTALLING
@pytest.mark.slow
def test_tink_seals_by_its_own_aws_client(run_client: RunClient, python_of: Callable[[str], str], key: str) -> None:
    """An envelope opens again, and a ciphertext does not open with other associated data."""
    output = run_client(python_of(peers.TINK), PROGRAMS / "envelope.py", key, text=True)
    assert output.startswith("hello\n")
    assert "InvalidCiphertextException" in output


@INSTALLING
@pytest.mark.slow
def test_sops_keeps_a_file_of_secrets(
    cloud: Cloud, run_client: RunClient, sops: Path, key: str, tmp_path: Path
) -> None:
    """Values are sealed and names are not; the file opens again, with the encryption context that it names."""
    run_sops = functools.partial(run_client, sops / "bin" / "sops", AWS_ENDPOINT_URL_STS=cloud.system.url)
    secrets = tmp_path / "secrets.json"
    secrets.write_text('{"user": "alice", "password": "correct horse"}')
    run_sops("--encrypt", "--in-place", "--kms", key, "--encryption-context", "app:web", secrets, text=True)
    stored = json.loads(secrets.read_text())
    assert set(stored) == {"user", "password", "sops"}
    assert "correct horse" not in secrets.read_text()
    assert stored["sops"]["kms"][0]["arn"] == key
    assert run_sops("--decrypt", secrets) == {"user": "alice", "password": "correct horse"}


@INSTALLING
@pytest.mark.slow
def test_the_javascript_sdk_uses_keys(run_client: RunClient, node_modules: Path, key: str) -> None:
    """Another signer, another parser: times are times, blobs are bytes, rejections are its own classes of errors."""
    output = run_client("node", PROGRAMS / "calls.mjs", key, MODULES=str(node_modules))
    assert (output["opened"], output["key"], output["created"], output["valid"]) == ("hello", key, True, True)
    assert len(set(output["dataKeys"])) == 1
    assert len(output["dataKeys"][0]) == 64
    assert (output["otherContext"]["name"], output["otherContext"]["status"]) == ("InvalidCiphertextException", 400)
    assert output["forged"]["name"] == "KMSInvalidSignatureException"
    assert output["missing"]["name"] == "NotFoundException"


@INSTALLING
@pytest.mark.slow
def test_cosign_signs_by_a_key_that_it_makes(cloud: Cloud, guards: Path, run_client: RunClient, tmp_path: Path) -> None:
    """The signature holds for what was signed, by the key itself and by its public half alone."""
    release = tmp_path / "release"
    signature = tmp_path / "signature"
    release.write_text("version 1")
    key = "awskms:///alias/releases"
    public = tmp_path / "cosign.pub"
    local = ("--new-bundle-format=false", "--use-signing-config=false", "--tlog-upload=false")
    cosign = guards / "bin" / "cosign"

    def run(*args: object, code: int = 0) -> str:
        variables = {"AWS_ENDPOINT_URL_STS": cloud.system.url, "COSIGN_YES": "true"}
        return str(run_client(cosign, *args, text=True, code=code, cwd=tmp_path, **variables))

    verify = ("verify-blob", "--new-bundle-format=false", "--insecure-ignore-tlog", "--signature", signature)
    run("generate-key-pair", "--kms", key)
    run("sign-blob", *local, "--key", key, "--output-signature", signature, release)
    for verifier in (key, public):
        run(*verify, "--key", verifier, release)
    release.write_text("version 2")
    run(*verify, "--key", key, release, code=1)


@pytest.mark.slow
@INSTALLING
async def test_vault_unseals_itself_with_a_key(cloud: Cloud, guards: Path, key: str, tmp_path: Path) -> None:
    """At each start, without a person."""
    use = {"Effect": "Allow", "Action": ["kms:Encrypt", "kms:Decrypt", "kms:DescribeKey"], "Resource": key}
    access_key = await principals.create_user(cloud.system, "vault", use)
    environment = {name: value for name, value in cloud.environment.items() if name not in WEB_IDENTITY}
    environment |= {
        "AWS_ACCESS_KEY_ID": access_key["AccessKeyId"],
        "AWS_SECRET_ACCESS_KEY": access_key["SecretAccessKey"],
    }
    port = brokers.free_port()
    settings = tmp_path / "vault.hcl"
    settings.write_text(
        f'seal "awskms" {{\n region = "{REGION}"\n kms_key_id = "{key}"\n endpoint = "{cloud.system.url}"\n}}\n'
        f'storage "file" {{ path = "{tmp_path / "data"}" }}\n'
        f'listener "tcp" {{\n address = "127.0.0.1:{port}"\n tls_disable = 1\n}}\ndisable_mlock = true\n'
    )
    address = f"http://127.0.0.1:{port}/v1/sys"

    @contextlib.contextmanager
    def vault() -> Iterator[None]:
        command = [str(guards / "bin" / "vault"), "server", "-config", str(settings)]
        with subprocess.Popen(command, env=environment) as running:
            try:
                yield
            finally:
                running.terminate()

    async with httpx.AsyncClient(timeout=HANG_TIMEOUT_S) as http:

        async def is_sealed() -> bool | None:
            """None while nobody answers."""
            with contextlib.suppress(httpx.TransportError):
                return bool((await http.get(f"{address}/seal-status")).json()["sealed"])
            return None

        async def is_unsealed() -> bool:
            return await is_sealed() is False

        with vault():
            await waiting.eventually(is_sealed, "Vault answers")
            shares = {"recovery_shares": 1, "recovery_threshold": 1}
            assert (await http.put(f"{address}/init", json=shares)).json()["root_token"]
            await waiting.eventually(is_unsealed, "Vault is open")
        with vault():
            await waiting.eventually(is_unsealed, "Vault opens itself")


ROLE = "terraform"
ALLOWED = [{"Effect": "Allow", "Action": ["kms:*", "iam:*"], "Resource": "*"}]


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.long
def test_terraform_finds_all_as_it_left_it(
    cloud: Cloud, terraform: Path, run_client: RunClient, tmp_path: Path
) -> None:
    """Once all is made, and most of it changed, a plan changes nothing; and nothing keeps it from being removed."""
    cloud.run(cloud.system.put_role(ROLE, ALLOWED))
    shutil.copy(Path(__file__).parent / "terraform" / "main.tf", tmp_path)
    settings = tmp_path / "settings"
    settings.write_text(f'provider_installation {{\n filesystem_mirror {{ path = "{terraform / "plugins"}" }}\n}}\n')

    def tofu(*args: str, **variables: str) -> str:
        environment = {
            "TF_CLI_CONFIG_FILE": str(settings),
            "AWS_ROLE_ARN": format_role_arn(ROLE),
            "AWS_ENDPOINT_URL_STS": cloud.system.url,
            **variables,
        }
        return str(run_client(terraform / "bin" / "tofu", *args, text=True, cwd=tmp_path, **environment))

    tofu("init", "-no-color")
    tofu("apply", "-no-color", "-auto-approve")
    output = json.loads(tofu("output", "-json"))
    assert output["password"]["value"] == "hunter2"
    assert output["public_key"]["value"].startswith("-----BEGIN PUBLIC KEY-----")
    tofu("apply", "-no-color", "-auto-approve", TF_VAR_text="payments")
    tofu("plan", "-no-color", "-detailed-exitcode", TF_VAR_text="payments")  # 2 where it would change something
    tofu("destroy", "-no-color", "-auto-approve")
    assert not tofu("state", "list")


VARIABLE = "AWS_ENCRYPTION_SDK_PYTHON_INTEGRATION_TEST_AWS_KMS_KEY_ID"
VECTORS = "test/resources/commitment-test-vectors.json"
REACHED = 49
NOT_REACHED = {
    "test/integration/test_i_aws_encrytion_sdk_client.py::test_remove_bad_client": (
        "expects that a region which does not exist has no host; AWS_ENDPOINT_URL is the host of every region"
    ),
    "test/integration/test_i_xcompat_kms.py::test_decrypt_from_file": (
        "reads a manifest that the source distribution does not have"
    ),
}
VECTOR = "test/integration/test_kat_commitment.py::test_kat[{comment}]"
"""Those with the key ring `aws-kms` are sealed by keys of AWS's own account: nobody else can open them."""


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.long
def test_the_encryption_sdks_own_integration_tests_pass(
    cloud: Cloud, python_of: Callable[[str], str], sdk_tests: Path, run_client: RunClient
) -> None:
    """All 49 that can be reached pass: every algorithm, discovery, several data keys, threads with a common cache."""
    vectors = json.loads((sdk_tests / VECTORS).read_text())["tests"]
    foreign = [VECTOR.format(**vector) for vector in vectors if vector["keyring-type"] == "aws-kms"]
    assert len(foreign) == 44
    first, second = (cloud.run(create_key(cloud.system)) for _ in range(2))
    args = ["-q", "-p", "no:cacheprovider", *(f"--deselect={test_id}" for test_id in (*NOT_REACHED, *foreign))]
    keys = {VARIABLE: first, f"{VARIABLE}_2": second}
    command = (python_of(peers.ENCRYPTION_SDK), "-B", "-m", "pytest", "test/integration", *args)
    assert f"\n{REACHED} passed" in run_client(*command, text=True, cwd=sdk_tests, PYTEST_ADDOPTS="", **keys)


INVALID = 355
OURS = {"RS256", "ES256"}
"""Algorithms that issuers' keys may have here and that the set has. The other valid ones are rejected as well."""


def is_accepted(group: Mapping[str, Any], text: str) -> bool:
    """Whether `text` passes as signed by the group's key, were that an issuer's."""
    try:
        pinned = oidc.parse_jwks(json.dumps({"keys": [group.get("public") or group["private"]]}))
        oidc.verify_signature(oidc.parse_jws(text), pinned)
    except oidc.MalformedKeySetError, AwsError:
        return False
    return True


@pytest.mark.slow
def test_every_invalid_signature_of_wycheproof_is_rejected(token_vectors: Path) -> None:
    """Changed, cut and merged parts, other algorithms, keys for other uses; and what is valid is believed."""
    rejected = 0
    for group in json.loads(token_vectors.read_text())["testGroups"]:
        algorithm = (group.get("public") or group["private"]).get("alg")
        for case in group["tests"]:
            accepted = is_accepted(group, case["jws"])
            name = f"{case['tcId']}, {algorithm}: {case['comment']}"
            if case["result"] == "invalid":
                assert not accepted, name
                rejected += 1
            else:
                # No issuer signs nothing.
                assert accepted == (algorithm in OURS and case["comment"] != "emptyPayload"), name
    assert rejected == INVALID
