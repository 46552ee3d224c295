"""Plays three CI tools: `python ci.py jenkins`, `teamcity` or `travis`. `python ci.py setup` creates their pipeline.

boto3 finds Sixfold by `AWS_ENDPOINT_URL`.
"""

import hmac
import io
import json
import os
import sys
import time
import urllib.request
import zipfile
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import boto3
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest

REPOSITORY = "shop"
PIPELINE = "release"
WEBHOOK = "travis"
POLL_S = 1.0
session = boto3.Session()
codepipeline = session.client("codepipeline")


def action_type(category: str, provider: str) -> dict[str, str]:
    return {"category": category, "owner": "Custom", "provider": provider, "version": "1"}


JENKINS = action_type("Build", "Jenkins")
TEAMCITY = action_type("Test", "TeamCity")


def setup() -> None:
    """Creates the two action types, the pipeline, and the webhook that starts it."""
    project = {"name": "ProjectName", "required": True, "key": True, "secret": False, "queryable": True}
    for kind in (JENKINS, TEAMCITY):
        codepipeline.create_custom_action_type(
            category=kind["category"],
            provider=kind["provider"],
            version=kind["version"],
            configurationProperties=[project],
            inputArtifactDetails={"minimumCount": 1, "maximumCount": 1},
            outputArtifactDetails={"minimumCount": 0, "maximumCount": 1},
        )
    codepipeline.create_pipeline(pipeline=json.loads(Path(__file__).with_name("pipeline.json").read_text()))
    codepipeline.put_webhook(
        webhook={
            "name": WEBHOOK,
            "targetPipeline": PIPELINE,
            "targetAction": "checkout",
            "filters": [{"jsonPath": "$.ref", "matchEquals": "refs/heads/{BranchName}"}],
            "authentication": "GITHUB_HMAC",
            "authenticationConfiguration": {"SecretToken": os.environ["WEBHOOK_SECRET"]},
        }
    )


# Job workers.


class Job:
    """A job with its artifacts. Its credentials allow only these, and only while it runs."""

    def __init__(self, data: dict[str, Any]) -> None:
        self.data = data
        keys = data["artifactCredentials"]
        self._s3 = session.client(
            "s3",
            aws_access_key_id=keys["accessKeyId"],
            aws_secret_access_key=keys["secretAccessKey"],
            aws_session_token=keys["sessionToken"],
        )

    def _locate(self, artifacts: str) -> dict[str, str]:
        location = self.data[artifacts][0]["location"]["s3Location"]
        return {"Bucket": location["bucketName"], "Key": location["objectKey"]}

    def download(self) -> zipfile.ZipFile:
        return zipfile.ZipFile(io.BytesIO(self._s3.get_object(**self._locate("inputArtifacts"))["Body"].read()))

    def upload(self, archive: bytes) -> None:
        self._s3.put_object(**self._locate("outputArtifacts"), Body=archive)


def work(kind: dict[str, str], run: Callable[[Job], dict[str, Any]]) -> None:
    """Takes the jobs of one action type, and reports what `run` returns or raises."""
    while True:
        jobs = codepipeline.poll_for_jobs(actionTypeId=kind, queryParam={"ProjectName": REPOSITORY})["jobs"]
        for job in jobs:
            try:
                codepipeline.acknowledge_job(jobId=job["id"], nonce=job["nonce"])
            except codepipeline.exceptions.InvalidNonceException:
                continue  # another worker was faster
            try:
                result = run(Job(job["data"]))
            except (KeyError, ValueError, zipfile.BadZipFile) as error:
                details = {"type": "JobFailed", "message": str(error)}
                codepipeline.put_job_failure_result(jobId=job["id"], failureDetails=details)
            else:
                codepipeline.put_job_success_result(jobId=job["id"], **result)
        if not jobs:
            time.sleep(POLL_S)


def build(job: Job) -> dict[str, Any]:
    """Jenkins: makes an artifact from the commit, in one job."""
    page = job.download().read("index.html")
    version = job.data["inputArtifacts"][0]["revision"][:8]
    archive = io.BytesIO()
    with zipfile.ZipFile(archive, "w") as output:
        output.writestr("index.html", page.replace(b"VERSION", version.encode()))
    job.upload(archive.getvalue())
    return {"executionDetails": {"summary": f"built {version}"}, "outputVariables": {"VERSION": version}}


def test(job: Job) -> dict[str, Any]:
    """TeamCity: the first job only queues a build. The next one has its token, and reports the result."""
    if "continuationToken" not in job.data:
        return {"continuationToken": "build-1", "executionDetails": {"summary": "queued", "percentComplete": 10}}
    if b"<title>" not in job.download().read("index.html"):
        raise ValueError("index.html has no title")
    return {"executionDetails": {"summary": "1 test passed", "externalExecutionId": job.data["continuationToken"]}}


# A tool that is started by a webhook.


class Travis(BaseHTTPRequestHandler):
    """Checks each commit that `notify.py` tells it about."""

    def do_POST(self) -> None:
        received = self.headers.get("Authorization", "")
        expected = f"token {os.environ['TRAVIS_TOKEN']}"
        if not hmac.compare_digest(received.encode(), expected.encode()):
            self.send_error(403)
            return
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["request"]
        check(request["branch"], request["sha"])
        self.send_response(202)
        self.end_headers()


def check(branch: str, commit: str) -> None:
    """Posts the commit's status, and starts the pipeline if the commit is good."""
    post_status(commit, "pending", "checking")
    directory = session.client("codecommit").get_folder(
        repositoryName=REPOSITORY, commitSpecifier=commit, folderPath="/"
    )
    if "index.html" not in [file["relativePath"] for file in directory["files"]]:
        post_status(commit, "failure", "index.html is missing")
        return
    post_status(commit, "success", "index.html is there")
    [url] = [
        webhook["url"]
        for webhook in codepipeline.list_webhooks()["webhooks"]
        if webhook["definition"]["name"] == WEBHOOK
    ]
    body = json.dumps({"ref": f"refs/heads/{branch}", "after": commit}).encode()
    signature = hmac.new(os.environ["WEBHOOK_SECRET"].encode(), body, "sha256").hexdigest()
    post(url, body, {"X-Hub-Signature-256": f"sha256={signature}"})


def post_status(commit: str, state: str, description: str) -> None:
    """The path and the body are those of GitHub's API. The request is signed as for AWS."""
    url = f"{os.environ['AWS_ENDPOINT_URL']}/git/{REPOSITORY}/statuses/{commit}"
    body = json.dumps({"state": state, "context": "ci/travis", "description": description}).encode()
    request = AWSRequest("POST", url, data=body)
    SigV4Auth(session.get_credentials(), "codecommit", session.region_name).add_auth(request)
    post(url, body, dict(request.headers))


def post(url: str, body: bytes, headers: dict[str, str]) -> None:
    request = urllib.request.Request(url, body, {"Content-Type": "application/json", **headers})
    urllib.request.urlopen(request, timeout=60).close()


def travis() -> None:
    HTTPServer(("127.0.0.1", urlsplit(os.environ["TRAVIS_URL"]).port or 80), Travis).serve_forever()


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["setup"]:
            setup()
        case ["jenkins"]:
            work(JENKINS, build)
        case ["teamcity"]:
            work(TEAMCITY, test)
        case ["travis"]:
            travis()
        case _:
            sys.exit(__doc__)
