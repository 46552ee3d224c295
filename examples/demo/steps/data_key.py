"""Issues a KMS data key to a caller with a web identity token."""

from __future__ import annotations

import asyncio
import json
import stat
from pathlib import Path

from examples.demo.context import Demo
from examples.demo.system import Shell, StepError

ISSUER = "demo"
ISSUER_HOST = f"{ISSUER}.sixfold.internal"
CONTEXT = ("--context", "topic=payments")
KEY_BYTES = 32

TRUST_POLICY = {
    "Version": "2012-10-17",
    "Statement": [
        {
            "Effect": "Allow",
            "Principal": {"Federated": f"https://{ISSUER_HOST}"},
            "Action": "sts:AssumeRoleWithWebIdentity",
            "Condition": {
                "StringEquals": {f"{ISSUER_HOST}:aud": "sixfold", f"{ISSUER_HOST}:team": "risk"},
                "StringLike": {f"{ISSUER_HOST}:sub": "*@example.com"},
            },
        }
    ],
}
PERMISSION_POLICY = {
    "Version": "2012-10-17",
    "Statement": [
        {
            "Effect": "Allow",
            "Action": ["kms:GenerateDataKey", "kms:Decrypt"],
            "Resource": "*",
            "Condition": {"StringEquals": {"kms:EncryptionContext:topic": "payments", "aws:PrincipalTag/team": "risk"}},
        }
    ],
}


async def issue_data_key(demo: Demo) -> str:
    """Issues a data key and decrypts it. Checks that another team or another encryption context is rejected."""
    shell = demo.shell
    role = f"payments-reader{demo.suffix}"
    alias = f"alias/payments{demo.suffix}"
    directory = shell.data_dir / f"data-key{demo.suffix}"
    directory.mkdir(mode=0o700)
    trust_file = directory / "trust.json"
    policy_file = directory / "policy.json"
    trust_file.write_text(json.dumps(TRUST_POLICY, indent=2))
    policy_file.write_text(json.dumps(PERMISSION_POLICY, indent=2))

    demo.log(f"creating the key {alias}, and the role {role} for the team risk")
    await shell.call("iam", "issuers", "create-local", ISSUER)
    _, _, risk_login, sales_login = await asyncio.gather(
        shell.call("iam", "roles", "create", role, "--trust", str(trust_file), "--policy", str(policy_file)),
        shell.call("kms", "create-key", "--alias", alias),
        _create_login(shell, role, "risk", directory),
        _create_login(shell, role, "sales", directory),
    )

    demo.log("requesting a data key with a token of that team, and decrypting its ciphertext")
    ciphertext = directory / "key.blob"
    issued = directory / "key"
    decrypted = directory / "key.decrypted"
    outputs = ("--blob", str(ciphertext), "--output", str(issued))
    await shell.call("kms", "data-key", "--key", alias, *CONTEXT, *risk_login, *outputs)
    decrypt = (*shell.sixfold, "kms", "decrypt", str(ciphertext))
    await asyncio.gather(
        shell.run(*decrypt, *risk_login, *CONTEXT, "--output", str(decrypted)),
        _expect_rejection(shell, "another team", *decrypt, *sales_login, *CONTEXT),
        _expect_rejection(shell, "another context", *decrypt, *risk_login, "--context", "topic=orders"),
    )
    if issued.read_bytes() != decrypted.read_bytes() or len(issued.read_bytes()) != KEY_BYTES:
        raise StepError(f"expected the same key of {KEY_BYTES} bytes in {issued} and {decrypted}")
    if stat.S_IMODE(issued.stat().st_mode) != 0o600:
        raise StepError(f"expected that only its owner can read {issued}")
    issued.unlink()
    decrypted.unlink()
    return "the team risk can decrypt the key; another team and another context are rejected"


async def _create_login(shell: Shell, role: str, team: str, directory: Path) -> tuple[str, ...]:
    """Creates a token for a member of `team`. Returns the options with which a command assumes `role` with it."""
    token_file = str(directory / f"{team}.jwt")
    claims = ("--sub", "alice@example.com", "--claim", f"team={team}")
    await shell.run(
        *shell.sixfold, "iam", "issuers", "create-token", "--issuer", ISSUER, *claims, "--output", token_file
    )
    return ("--role", role, "--token-file", token_file)


async def _expect_rejection(shell: Shell, case: str, *command: str) -> None:
    try:
        await shell.run(*command)
    except StepError as error:
        if "AccessDenied" in str(error) or "InvalidCiphertextException" in str(error):
            return
        raise
    raise StepError(f"expected KMS to reject {case}, but it decrypted the key")
