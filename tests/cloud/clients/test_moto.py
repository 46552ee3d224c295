"""moto's own tests of KMS and STS, as its authors wrote them, against this system in moto's server mode.

They come with invented answers, as a test double gives them; `DIFFERENCES` names each that AWS would not give.
Every signature is checked. Source: moto's documentation, "Server Mode".
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import pytest
from tests.cloud.clients import peers
from tests.cloud.clients.conftest import PROGRAMS, run_pytest
from tests.support.checkout import ROOT
from tests.support.timeouts import HANG_TIMEOUT_S

from sixfold import capability
from sixfold.network import credentials
from sixfold_functions.shared.policy.wildcards import matches

ACCOUNT = "123456789012"
"""The account that moto's tests expect."""
LEFT_OUT = ("RSA_3072", "RSA_4096")
"""Signatures of larger keys, which fail for the same reason as those of 2048 bits; such keys take half a minute to make."""
TESTS = 248 - 12 + 32
DIFFERENCES: Mapping[str, tuple[str, ...]] = {
    "the message type is ignored: what was signed as a digest is verified as a message, and a digest may have any length": (
        "test_kms::test_*verify_digest_message_type_*",
    ),
    "a wrong signature is an answer (SignatureValid false); AWS: KMSInvalidSignatureException": (
        "test_kms::test_verify_happy_with_invalid_signature",
    ),
    "an algorithm or a usage that the key is not for is a ValidationException; AWS: InvalidKeyUsageException": (
        "test_kms::test_invalid_signing_algorithm_for_key_spec_type_ECDSA",
        "test_kms::test_sign_invalid_key_usage",
    ),
    "messages name members with a capital, values as Python writes a list, and enumerations of 2023": (
        "test_kms::test_create_key_with_invalid_key_spec",
        "test_kms::test_*_invalid_signing_algorithm",
        "test_kms::test_*_invalid_message",
        "test_kms::test_verify_empty_signature",
    ),
    "a key id that means nothing stands without quotes; AWS: Invalid keyId 'unknown'": (
        "test_kms::test_enable_key_rotation_with_alias_name_should_fail",
        "test_kms::test_put_key_policy_using_alias_shouldnt_work",
        "test_kms::test_unknown_tag_methods",
    ),
    "an answer has the key's id; AWS: its ARN": (
        "test_kms::test_cancel_key_deletion",
        "test_kms::test_schedule_key_deletion",
        "test_kms::test_schedule_key_deletion_custom",
        "test_kms_key_rotation::test_rotate_key_on_demand_with_existing_key",
        "test_kms_mac::test_generate_mac*",
        "test_kms_mac::test_verify_mac",
    ),
    "an alias has no CreationDate and no LastUpdatedDate": (
        "test_kms::test__create_alias__can_create_multiple_aliases_for_same_key_id",
        "test_kms::test_list_aliases_for_key_*",
    ),
    "AWS's own aliases (alias/aws/ebs) are fewer, and not the first ones": (
        "test_kms::test_list_aliases",
        "test_kms::test_get_public_key_with_alias",
    ),
    "an invalid alias is rejected without AWS's text": (
        "test_kms::test__create_alias__raises_if_reserved_alias",
        "test_kms::test__*_alias__raises_if_wrong_prefix",
    ),
    "what another account may have is not found; AWS: AccessDeniedException, which does not tell whether it exists": (
        "test_kms::test_describe_key_via_alias_invalid_alias[arn:*",
        "test_kms::test_generate_data_key_invalid_key[arn:*",
        "test_kms::test_invalid_key_ids[arn:*",
    ),
    "a key that waits for its deletion can be tagged; AWS: KMSInvalidStateException": (
        "test_kms::test_list_resource_tags",
        "test_kms::test_list_resource_tags_with_arn",
        "test_kms::test_tag_resource",
    ),
    "a ciphertext with another key's id is an AccessDeniedException; AWS: IncorrectKeyException": (
        "test_kms::test_decrypt_validates_key_id",
    ),
    "the ARN of another account's key means a key of this one": (
        "test_kms::test_generate_data_key_all_valid_key_ids[arn:*",
    ),
    "a policy may be any text, or lock everybody out of the key; AWS: MalformedPolicyDocumentException": (
        "test_kms::test_get_key_policy",
        "test_kms::test_put_key_policy",
        "test_kms_policy_enforcement.*_based_on_actions",
    ),
    "grants allow an operation that there is not (DECRYPT); AWS: ValidationException": (
        "test_kms_grants::test_create_grant",
        "test_kms_grants::test_list_*",
        "test_kms_grants::test_retire_grant_*",
        "test_kms_grants::test_revoke_grant",
    ),
    "a key is made with a spec that its usage does not take; AWS: ValidationException": (
        "test_kms_mac::test_generate_fails_for_invalid_key_*",
    ),
    "a key has a second replica in a region; AWS: AlreadyExistsException": (
        "test_kms::test_create_multi_region_configuration_key",
    ),
    "needs AWS CloudFormation": ("test_kms_cloudformation::*",),
    "signs in the year 2012, and expects credentials that are always the same": (
        "test_sts::test_assume_role",
        "test_sts::test_get_*_token",
    ),
    "any text is a web identity token or a SAML assertion, and opens a role that there is not": (
        "test_sts::test_assume_role_with_saml*",
        "test_sts::test_assume_role_with_web_identity",
        "test_sts_integration.*_in_different_account",
    ),
    "whoever signs is a user of the name moto, whose ARN is one of the token service": (
        "test_sts::test_get_caller_identity_with_default_credentials",
        "test_sts::test_sts_regions",
    ),
    "a session's access key signs without its token": (
        "test_sts::test_get_caller_identity_with_assumed_role_credentials",
    ),
    "ARNs of China's regions are in the partition aws-cn, as at AWS; here all ARNs are in aws": (
        "test_sts::test_get_caller_identity_with_iam_user_credentials[cn-north-1-aws-cn]",
    ),
    "needs AWS DynamoDB": ("test_sts_integration.*::test_dynamodb_supports_multiple_accounts",),
}
"""Where moto's tests expect what this system does not do, mostly since AWS does not either: each test by its reason.

A test is `module::test`, for all its parameters; `*` is any text.
"""
PATTERNS = [pattern for patterns in DIFFERENCES.values() for pattern in patterns]


@pytest.fixture
def testing_system(tmp_path: Path) -> Iterator[Mapping[str, str]]:
    """A system that can be reset, since package metadata announces that; what moto's tests are told of it."""
    metadata = tmp_path / "reset" / "moto_reset-1.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: moto-reset\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text(f"[{capability.GROUP}]\nmoto = tests.cloud.clients.moto_reset:moto\n")
    sixfold = [sys.executable, "-m", "sixfold", "--data-dir", str(tmp_path / "data")]
    args = ["up", "--port", "0", "--without", "volume", "--without", "deploy", "--detach", "--json"]
    environment = {**os.environ, "SIXFOLD_ACCOUNT": ACCOUNT, "PYTHONPATH": f"{ROOT}:{metadata.parent}"}
    started = subprocess.run(
        [*sixfold, *args], env=environment, capture_output=True, text=True, timeout=2 * HANG_TIMEOUT_S
    )
    assert started.returncode == 0, started.stderr
    try:
        token = credentials.read_token(tmp_path / "data" / credentials.DIRECTORY / credentials.BOOTSTRAP)
        netrc = tmp_path / "netrc"
        netrc.touch(0o600)
        netrc.write_text(f"machine 127.0.0.1 login bootstrap password {token}\n")
        yield {
            "TEST_SERVER_MODE": "true",
            "TEST_SERVER_MODE_ENDPOINT": json.loads(started.stdout)["gateway_url"],
            "NETRC": str(netrc),
            "AWS_ACCESS_KEY_ID": "bootstrap",
            "AWS_SECRET_ACCESS_KEY": token,
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_MAX_ATTEMPTS": "1",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "NO_PROXY": "*",
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(PROGRAMS),
        }
    finally:
        subprocess.run([*sixfold, "down"], capture_output=True, timeout=HANG_TIMEOUT_S, check=True)


@pytest.mark.slow
@pytest.mark.timeout(900)  # the first time on a machine moto is installed
@pytest.mark.long
def test_motos_own_tests_pass_where_they_expect_what_aws_does(
    testing_system: Mapping[str, str], python_of: Callable[[str], str], moto_tests: Path, tmp_path: Path
) -> None:
    """All but the named differences pass, and every one of these fails: a difference that is gone is to be struck out."""
    args = ["-p", "moto_settings", "-k", f"not ({' or '.join(LEFT_OUT)})", "tests/test_kms", "tests/test_sts"]
    all_outcomes = run_pytest(python_of(peers.MOTO), args, moto_tests, testing_system, tmp_path / "report.xml")
    assert len(all_outcomes) == TESTS
    outcomes = {name.split(".", 2)[2]: outcome for name, outcome in all_outcomes.items()}
    tests_by_pattern = {
        pattern: {name for name in outcomes if matches(name, pattern) or matches(name, f"{pattern}[*")}
        for pattern in PATTERNS
    }
    assert [pattern for pattern, names in tests_by_pattern.items() if not names] == [], "there are no such tests"
    expected = set().union(*tests_by_pattern.values())
    failed = {name: outcome for name, outcome in outcomes.items() if outcome.startswith(("failure", "error"))}
    assert {name: outcome for name, outcome in failed.items() if name not in expected} == {}
    assert expected <= set(failed), "some pass now; strike them out in DIFFERENCES"
