"""The S3 calls with which a job worker reads its input artifacts and writes its outputs.

An object's key is `<run>/<artifact>`. The credentials of a job are derived from its id, and are accepted while it runs.
An upload goes to the object store. A file in the run's directory stores its digest until the job reports a result.

Source: Amazon S3 API Reference: GetObject, HeadObject, PutObject and the calls of a multipart upload.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import re
import secrets
import shutil
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

from starlette.requests import Request
from starlette.responses import FileResponse, Response

from sixfold import errors
from sixfold.files import private_files
from sixfold.files.state_file import StateFile
from sixfold.gateway import Gateway, Principal, Route
from sixfold.gateway.aws.errors import AwsError
from sixfold.process import Process
from sixfold_events.types.pipeline import Artifact
from sixfold_functions.pipeline import client
from sixfold_functions.pipeline.api import secret_files
from sixfold_functions.pipeline.build import artifacts
from sixfold_functions.pipeline.model import IN_PROGRESS, Execution, Run
from sixfold_functions.pipeline.names import with_current_name
from sixfold_functions.shared.aws import s3
from sixfold_functions.shared.stores import content_store
from sixfold_functions.shared.stores.content_store import Owner

BUCKET = "sixfold-artifacts"
ARTIFACT_BYTES_MAX = 1 << 30
"""Maximum size of an output. AWS has the same limit for sources from Git."""
_KIND = "job"
_ACCESS_KEY = re.compile(r"job\.([0-9a-f-]{36})")
_WRITES = (
    ("PUT", set[str]()),
    ("POST", {"uploads"}),
    ("PUT", {"uploadId", "partNumber"}),
    ("POST", {"uploadId"}),
    ("DELETE", {"uploadId"}),
)
"""Method and query of PutObject, and of the calls that start, continue, complete and abort a multipart upload."""
_PART = re.compile(rb"<PartNumber>\s*([0-9]{1,5})\s*</PartNumber>")
UPLOAD = StateFile("pipeline/uploads/*/*", str, on_damage="refuse", fix="delete it, and retry the stage")
"""The digest of an artifact that a job worker has uploaded."""


def routes(gateway: Gateway) -> Sequence[Route]:
    """Returns the S3 route for pipeline artifacts, and makes the gateway accept the credentials of pipeline jobs."""
    store = _ArtifactStore(gateway.process)
    gateway.signers.insert(0, store.find_signer)  # IAM's signer rejects every session token that is not its own
    methods = ("GET", "HEAD", "PUT", "POST", "DELETE")
    return [
        Route(
            path=f"/{BUCKET}/{{run}}/{{name}}",
            endpoint=store.handle,
            methods=methods,
            allow=(_KIND,),
            writes_files=True,
        )
    ]


def find_job(history: client.History, job: str) -> tuple[Execution, Run] | None:
    """Finds the action run whose current or last job has the id `job`. Returns (execution, run), or None."""
    matches = (
        (execution, run) for execution in history.search(job) for run in execution.runs if run.job and run.job.id == job
    )
    return next(matches, None)


async def derive_credentials(process: Process, job: str) -> dict[str, str]:
    """Returns the AWS-style credentials with which a job accesses its artifacts (`artifactCredentials` in the API)."""
    secret, token = [await secret_files.derive(process, use, job) for use in ("secret", "token")]
    return {"accessKeyId": f"job.{job}", "secretAccessKey": secret, "sessionToken": token}


def build_artifact_key(run: Run, artifact: str) -> str:
    """Returns the S3 key of an input or output artifact of `run`, which is one run of a pipeline action.

    If the run consists of several jobs, they all use the same key.
    """
    return f"{run.id}/{artifact}"


def read_uploaded_digest(process: Process, run: Run, artifact: str) -> str:
    """Returns the digest of the output `artifact` of a job; empty if the job worker has not uploaded it."""
    path = _get_uploads_directory(process) / build_artifact_key(run, artifact)
    return UPLOAD.read(path) or ""


async def clean_up(process: Process) -> None:
    """Deletes the artifact directories of the pipeline actions that are no longer running."""
    directories = list(_get_uploads_directory(process).glob("*"))  # list first, so the history knows all their runs
    if directories:
        runs = (run for execution in (await client.read_history(process)).iter_active() for run in execution.runs)
        running = {run.id for run in runs if run.status == IN_PROGRESS}
        for directory in directories:
            if directory.name not in running:
                await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)


def _get_uploads_directory(process: Process) -> Path:
    return process.data_dir / "pipeline" / "uploads"


class _ArtifactStore:
    """Serves the S3 calls with which job workers download and upload artifacts. Each gateway has one such object."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._archives: dict[tuple[str, Artifact], Artifact] = {}
        """Cache of inputs as zip, by execution id and input. One download makes many requests."""

    async def find_signer(self, access_key: str, session_token: str | None) -> tuple[str, Principal] | None:
        """Returns the secret key and the principal for a pipeline job's access key; None if the credentials are wrong.

        This method implements the interface `Signer`. It checks the session token early, so that only a job's worker
        can make the gateway search the history of executions.
        """
        job = _ACCESS_KEY.fullmatch(access_key)
        if job is None or session_token is None:
            return None
        keys = await derive_credentials(self._process, job[1])
        if not hmac.compare_digest(keys["sessionToken"].encode(), session_token.encode(errors="replace")):
            return None
        return keys["secretAccessKey"], Principal(_KIND, job[1])

    async def handle(self, request: Request) -> Response:
        """Handles an S3 API request that reads or writes an artifact. An AwsError becomes an XML error response."""
        try:
            return await self._dispatch(request)
        except AwsError as error:
            return s3.build_response("Error", error.status or 400, Code=error.code, Message=error.message)

    async def _dispatch(self, request: Request) -> Response:
        job_run = find_job(await client.read_history(self._process), request.scope["principal"].name)
        if job_run is None or job_run[1].status != IN_PROGRESS:
            raise AwsError("ExpiredToken", "The job has ended, and its credentials with it")
        (execution, run) = job_run
        name = request.path_params["name"]
        is_read = request.method in ("GET", "HEAD")
        action = execution.get_action(run)
        allowed = [artifact.name for artifact in (action.input_artifacts if is_read else action.output_artifacts)]
        if request.path_params["run"] != run.id or name not in allowed:
            raise AwsError("AccessDenied", "A job can only read its inputs and write its outputs", status=403)
        if is_read:
            return await self._get(execution, name, run.inputs.get(name))
        query_names = set(request.query_params) - {"x-id"}
        if "x-amz-copy-source" in request.headers or (request.method, query_names) not in _WRITES:
            raise AwsError("NotImplemented", "Expected PutObject or a multipart upload", status=501)
        target = _get_uploads_directory(self._process) / build_artifact_key(run, name)
        private_files.make_directory(target.parent)
        owner = artifacts.build_owner(execution.id)
        if query_names:
            return await self._handle_multipart(request, owner, target)
        body = await request.body()
        objects = content_store.get_store(self._process.data_dir)
        await self._store_digest(target, await objects.put(owner, body))
        return Response(headers={"ETag": _compute_etag(body)})

    async def _get(self, execution: Execution, name: str, artifact: Artifact | None) -> Response:
        if artifact is None or not (artifact.digest or artifact.repository):
            raise AwsError("NoSuchKey", f"The action that declares {name} did not upload it", status=404)
        artifact = with_current_name(self._process, artifact)
        key = (execution.id, artifact)
        objects = content_store.get_store(self._process.data_dir)
        try:
            archive = self._archives.get(key) or await artifacts.as_archive(
                self._process, artifact, "zip", execution.id
            )
            await objects.size(artifacts.build_owner(archive.execution), archive.digest)  # checks the owner
        except errors.SixfoldError as error:
            self._archives.pop(key, None)
            raise AwsError("NoSuchKey", f"The artifact {name} cannot be read: {error}", status=404) from error
        self._archives = {**dict(list(self._archives.items())[-100:]), key: archive}
        digest = archive.digest
        headers = {"ETag": f'"{digest}-1"'}  # without a hyphen, clients would verify the ETag as an MD5
        return FileResponse(objects.directory / digest, media_type="application/zip", headers=headers)

    async def _handle_multipart(self, request: Request, owner: Owner, target: Path) -> Response:
        """Handles a request of an S3 multipart upload to the file `target`. A new upload replaces an older one."""
        query = request.query_params
        key = f"{target.parent.name}/{target.name}"
        uploads = target.with_name(f"{target.name}.parts")
        if "uploads" in query:
            await asyncio.to_thread(shutil.rmtree, uploads, ignore_errors=True)
            private_files.make_directory(uploads / (upload := secrets.token_hex(16)))
            return s3.build_response("InitiateMultipartUploadResult", Bucket=BUCKET, Key=key, UploadId=upload)
        directory = next((path for path in uploads.glob("*") if path.name == query.get("uploadId")), None)
        if directory is None:
            raise AwsError("NoSuchUpload", "The upload has ended, or a newer one has replaced it", status=404)
        body = await request.body()
        if request.method == "PUT":
            await asyncio.to_thread(_put_part, directory, query.get("partNumber", ""), body)
            return Response(headers={"ETag": _compute_etag(body)})
        response = Response(status_code=204)
        objects = content_store.get_store(self._process.data_dir)
        if request.method == "POST":
            numbers = [int(digits) for digits in _PART.findall(body)]
            parts = [directory / str(part_number) for part_number in numbers]
            if not parts or numbers != sorted(set(numbers)) or not all(path.exists() for path in parts):
                raise AwsError("InvalidPart", "Expected the numbers of uploaded parts in ascending order")
            digest = await objects.put(owner, _read_parts(parts))
            await self._store_digest(target, digest)
            response = s3.build_response(
                "CompleteMultipartUploadResult", Bucket=BUCKET, Key=key, ETag=f'"{digest}-{len(parts)}"'
            )
        await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
        return response

    async def _store_digest(self, target: Path, digest: str) -> None:
        await asyncio.to_thread(UPLOAD.write, target, digest)


def _put_part(directory: Path, number: str, body: bytes) -> None:
    if not re.fullmatch(r"[1-9][0-9]{0,4}", number) or int(number) > s3.PARTS_MAX:
        raise AwsError("InvalidArgument", f"Expected a partNumber from 1 to {s3.PARTS_MAX}")
    if len(body) + sum(path.stat().st_size for path in directory.glob("[0-9]*")) > ARTIFACT_BYTES_MAX:
        raise AwsError("EntityTooLarge", f"An artifact has at most {ARTIFACT_BYTES_MAX} bytes")
    private_files.replace(directory / number, body)


async def _read_parts(parts: Sequence[Path]) -> AsyncIterator[bytes]:
    for path in parts:
        yield await asyncio.to_thread(path.read_bytes)


def _compute_etag(body: bytes) -> str:
    return f'"{hashlib.md5(body, usedforsecurity=False).hexdigest()}"'
