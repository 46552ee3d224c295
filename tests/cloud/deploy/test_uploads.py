"""Revisions that are uploaded with S3's calls are deployed, protected, limited and collected."""

from __future__ import annotations

import base64
import hashlib
import io
import json
import random
import re
import zipfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from starlette.requests import Request
from starlette.types import Message
from tests.cloud.clients import aws_cli
from tests.cloud.clients.cases import REGION
from tests.cloud.deploy.cloud import Cloud, Json, rejection, unique
from tests.cloud.deploy.local_system import hooks, write_files
from tests.support.pages import ROOT, Page

from sixfold.gateway.problems import Problem
from sixfold_functions.deploy import catalog, model, retention
from sixfold_functions.deploy.api import s3 as api
from sixfold_functions.deploy.capability import capability
from sixfold_functions.deploy.revision import sources, uploads
from sixfold_functions.shared.aws import s3 as wire
from sixfold_functions.shared.stores import content_store, garbage_collection

pytestmark = pytest.mark.slow

BUCKET = "sixfold-releases"
DAY_MS = 24 * 3600 * 1000


@pytest.fixture
def s3(cloud: Cloud) -> Any:
    return cloud.account.client("s3", "", REGION)


def build_zip(script: str) -> bytes:
    with zipfile.ZipFile(packed := io.BytesIO(), "w") as archive:
        for name, text in hooks(AfterInstall=script).items():
            archive.writestr(zipfile.ZipInfo(name), text)
    return packed.getvalue()


def build_revision(key: str, **members: str) -> Json:
    return {"revisionType": "S3", "s3Location": {"bucket": BUCKET, "key": key, "bundleType": "zip", **members}}


def deploy(cloud: Cloud, names: dict[str, str], key: str, **members: str) -> str:
    """The status of a new deployment after its end, or its error code."""
    deployment_id = cloud.api.create_deployment(**names, revision=build_revision(key, **members))["deploymentId"]
    info = cloud.wait_for_status(deployment_id, *model.ENDED)
    return str(info.get("errorInformation", {}).get("code", info["status"]))


def start_upload(s3: Any, key: str, *parts: bytes) -> tuple[Json, Json]:
    """The parameters that name a new multipart upload, and the list of its parts."""
    upload = {"Bucket": BUCKET, "Key": key}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    listed = [
        {"PartNumber": number, "ETag": s3.upload_part(**upload, PartNumber=number, Body=part)["ETag"]}
        for number, part in enumerate(parts, 1)
    ]
    return upload, {"Parts": listed}


def test_a_deployment_gets_the_version_that_it_names(cloud: Cloud, s3: Any) -> None:
    names = cloud.group(agents=1)
    key = "web/1 + ä%20.zip"
    content = build_zip("true")
    upload, parts = start_upload(s3, key, content[:100], content[100:])
    assert deploy(cloud, names, key) == "REVISION_MISSING"
    good = s3.complete_multipart_upload(**upload, MultipartUpload=parts)
    assert deploy(cloud, names, key, eTag=good["ETag"]) == "Succeeded"
    s3.put_object(Bucket=BUCKET, Key=key, Body=b"no archive")
    assert s3.complete_multipart_upload(**upload, MultipartUpload=parts)["VersionId"] == good["VersionId"], "a retry"
    assert deploy(cloud, names, key) == "INVALID_REVISION"
    assert deploy(cloud, names, key, version=good["VersionId"], eTag=good["ETag"]) == "Succeeded"
    s3.put_object(Bucket=BUCKET, Key=key, Body=build_zip("true # changed"))
    assert deploy(cloud, names, key, eTag=good["ETag"]) == "INVALID_REVISION"


def test_uploading_and_deploying_need_permissions_for_the_key(cloud: Cloud, s3: Any) -> None:
    own = f"arn:aws:s3:::{BUCKET}/own/*"
    writer = cloud.caller({"Action": "s3:PutObject", "Resource": own}, service="s3")
    upload, parts = start_upload(s3, "other/a", b"a")
    for call, parameters in (
        (writer.put_object, {"Bucket": BUCKET, "Key": "other/a", "Body": b"a"}),
        (writer.create_multipart_upload, {"Bucket": BUCKET, "Key": "other/a"}),
        (writer.upload_part, {**upload, "PartNumber": 1, "Body": b"a"}),
        (writer.complete_multipart_upload, {**upload, "MultipartUpload": parts}),
        (writer.abort_multipart_upload, upload),
    ):
        assert rejection(call, **parameters)[0] == "AccessDenied"
    assert rejection(writer.abort_multipart_upload, **{**upload, "Key": "own/a"})[0] == "NoSuchUpload"
    own_upload, _ = start_upload(writer, "own/a")
    assert rejection(writer.complete_multipart_upload, **own_upload, MultipartUpload=parts)[0] == "InvalidPart"
    deployer = cloud.caller({"Action": "codedeploy:*", "Resource": "*"}, {"Action": "s3:GetObject", "Resource": own})
    names = cloud.group()
    assert "s3:GetObject" in rejection(deployer.create_deployment, **names, revision=build_revision("other/a"))[1]
    assert deployer.list_application_revisions(applicationName=names["applicationName"])["revisions"] == []
    deployer.create_deployment(**names, revision=build_revision("own/a"))


def test_other_requests_get_errors_that_say_why(cloud: Cloud, s3: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    target = {"Bucket": BUCKET, "Key": "a"}
    for call, parameters, code in (
        (s3.list_buckets, {}, "NotImplemented"),
        (s3.create_bucket, {"Bucket": "events"}, "NotImplemented"),
        (s3.list_objects_v2, {"Bucket": "health"}, "NotImplemented"),
        (s3.get_object, target, "NotImplemented"),
        (s3.delete_object, target, "NotImplemented"),
        (s3.put_object_tagging, {**target, "Tagging": {"TagSet": []}}, "NotImplemented"),
        (s3.copy_object, {**target, "CopySource": "b/c"}, "NotImplemented"),
        (s3.put_object, {**target, "IfNoneMatch": "*"}, "NotImplemented"),
        (s3.put_object, {**target, "ServerSideEncryption": "AES256"}, "NotImplemented"),
        (s3.put_object, {**target, "Bucket": "sixfold"}, "InvalidBucketName"),
        (s3.put_object, {**target, "Body": b"a", "ChecksumCRC32": "AAAAAA=="}, "BadDigest"),
    ):
        assert rejection(call, **parameters)[0] == code, parameters
    upload, parts = start_upload(s3, "a", b"a")
    whole = {"MultipartUpload": parts, "ChecksumCRC32": "AAAAAA==", "ChecksumType": "FULL_OBJECT"}
    assert rejection(s3.complete_multipart_upload, **upload, **whole)[0] == "BadDigest"
    assert "from the store in SIXFOLD_DEPLOY_S3_*" in rejection(s3.put_object, Bucket="deploy", Key="artifacts/a")[1]
    monkeypatch.delenv(sources.S3_ENDPOINT)
    s3.put_object(Bucket="deploy", Key="artifacts/a")  # another route has this path


def test_sizes_and_unfinished_uploads_are_limited(cloud: Cloud, s3: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(api, "OBJECT_BYTES_MAX", 5)
    target = {"Bucket": BUCKET, "Key": "a"}
    s3.put_object(**target, Body=b"12345")
    assert rejection(s3.put_object, **target, Body=b"123456")[0] == "EntityTooLarge"
    upload, parts = start_upload(s3, "a", b"123")
    assert rejection(s3.upload_part, **upload, PartNumber=2, Body=b"456")[0] == "EntityTooLarge"
    twice = {"Parts": [*parts["Parts"], {**parts["Parts"][0], "PartNumber": 2}]}
    assert rejection(s3.complete_multipart_upload, **upload, MultipartUpload=twice)[0] == "EntityTooLarge"
    monkeypatch.setattr(api, "UNFINISHED_MAX", 1)
    assert rejection(s3.create_multipart_upload, **target)[0] == "TooManyUploads"
    monkeypatch.setattr(api, "STORED_BYTES_MAX", 5)
    assert rejection(s3.put_object, **target)[0] == "QuotaExceeded"


def test_uploads_stay_while_they_are_needed_and_no_longer(
    cloud: Cloud, s3: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    process = cloud.system.process
    names = cloud.group(agents=1)
    prefix = unique("gc")
    monkeypatch.setattr(retention, "REVISIONS_MAX", 1)
    ids: dict[str, str] = {}

    def put(name: str, key: str = "") -> str:
        version = s3.put_object(Bucket=BUCKET, Key=prefix + (key or name), Body=build_zip(f"# {name}"))["VersionId"]
        ids[name] = version
        return prefix + (key or name)

    def collect(days: int) -> set[str]:
        """Collects garbage as if `days` had passed. Returns the names of the uploads that have files."""
        now_ms = round(process.clock.now() * 1000) + days * DAY_MS
        monkeypatch.setattr(process.clock_guard, "compute_cutoff_ms", lambda age_ms: now_ms - age_ms)
        cloud.loop.call(garbage_collection.collect, process, [capability])
        owner_ids = {claim.owner.id for claim in content_store.get_store(process.data_dir).list_claims()}
        assert owner_ids & {*ids.values()} == cloud.loop.call(catalog.read, process).uploads.keys() & {*ids.values()}
        return {name for name, upload_id in ids.items() if upload_id in owner_ids}

    for name in ("replaced", "previous", "current"):
        assert deploy(cloud, names, put(name), version=ids[name]) == "Succeeded"
    put("newer", key="current")
    put("unused")
    registered = build_revision(put("registered"))
    cloud.api.register_application_revision(applicationName=names["applicationName"], revision=registered)
    upload, parts = start_upload(s3, prefix, b"finished")
    ids["finished"] = s3.complete_multipart_upload(**upload, MultipartUpload=parts)["VersionId"]
    upload, _ = start_upload(s3, prefix, b"aborted")
    s3.abort_multipart_upload(**upload)
    ids["aborted"] = upload["UploadId"]
    ids["unfinished"] = start_upload(s3, prefix, b"unfinished")[0]["UploadId"]
    needed = {"previous", "current", "newer", "registered"}
    assert collect(0) == needed | {"replaced", "unused", "finished", "unfinished"}
    assert collect(29) == needed | {"replaced", "unused", "finished"}
    assert not [
        claim
        for claim in content_store.get_store(process.data_dir).list_claims()
        if claim.owner.kind == uploads.PARTS_OWNER_KIND
    ]
    assert collect(31) == needed
    cloud.api.delete_application(applicationName=names["applicationName"])
    assert collect(31) == set()


CONTENT = b"123456789"
CHECKSUMS = {
    # The check values of the catalogue of CRCs.
    "crc32": bytes.fromhex("cbf43926"),
    "crc32c": bytes.fromhex("e3069283"),
    "crc64nvme": bytes.fromhex("ae8b14860a799888"),
    "sha256": hashlib.sha256(CONTENT).digest(),
}


async def read_body(body: bytes, headers: dict[str, str]) -> bytes:
    """What a route gets of a body that arrives byte by byte."""

    async def send_bytes() -> AsyncIterator[Message]:
        for index in range(len(body) + 1):
            yield {"type": "http.request", "body": body[index : index + 1], "more_body": index < len(body)}

    encoded = [(name.encode(), value.encode()) for name, value in headers.items()]
    scope = {"type": "http", "method": "PUT", "headers": encoded}
    return await Request(scope, wire.open_body(scope, send_bytes().__anext__)).body()


@pytest.mark.parametrize("algorithm", CHECKSUMS)
async def test_a_changed_or_truncated_body_is_rejected(algorithm: str) -> None:
    name = f"x-amz-checksum-{algorithm}"
    chunked = b"4\r\n1234\r\n5\r\n56789\r\n0\r\n%s:%s\r\n" % (name.encode(), base64.b64encode(CHECKSUMS[algorithm]))
    for body, headers in (
        (chunked, {"x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER", "x-amz-trailer": name}),
        (CONTENT, {"x-amz-content-sha256": CHECKSUMS["sha256"].hex()}),
    ):
        assert await read_body(body, headers) == CONTENT
        for index in range(len(body)):
            for damaged in (body[:index], body[:index] + b"?" + body[index + 1 :]):
                with pytest.raises(Problem):
                    await read_body(damaged, headers)


@pytest.mark.timeout(600)
def test_the_aws_command_line_uploads_revisions(cloud: Cloud, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The documented commands, with a revision that both of them upload in parts."""
    monkeypatch.delenv(sources.S3_ENDPOINT)
    cloud.loop.call(cloud.system.start_agent, "i-1", "production")
    names = {"applicationName": "web", "deploymentGroupName": "production"}
    cloud.api.create_application(applicationName="web")
    cloud.api.create_deployment_group(**names, serviceRoleArn=cloud.role, autoScalingGroups=["production"])
    directory = write_files(tmp_path / "web", hooks(AfterInstall="true"))
    (directory / "large").write_bytes(random.Random(1).randbytes(9 << 20))
    script = "tar -czf web.tgz -C web .\n" + aws_cli.extract_session(Page(ROOT / "docs" / "services" / "revisions.md"))
    output = aws_cli.run(script, cloud.system.url, cloud.system.data_dir, tmp_path)
    [location] = re.findall(r"--s3-location (bucket=\S+,eTag=\S+,version=\S+)", output)
    cloud.wait_for_status(json.loads(output[output.index("{") :])["deploymentId"], "Succeeded")
    revision = {"revisionType": "S3", "s3Location": dict(pair.split("=") for pair in location.split(","))}
    cloud.wait_for_status(cloud.api.create_deployment(**names, revision=revision)["deploymentId"], "Succeeded")
