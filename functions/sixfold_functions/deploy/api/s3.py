"""The S3 calls that upload a revision: PutObject and those of a multipart upload. Each needs `s3:PutObject`.

Objects and parts go to the object store. The ETag of a part has its digest, so no list of parts is stored.

Source: Amazon S3 API Reference.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import AsyncIterator, Sequence
from urllib.parse import urlsplit

from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response

from sixfold.gateway import Gateway, Route
from sixfold.gateway.aws.errors import AwsError
from sixfold.gateway.permissions import Permission
from sixfold.gateway.problems import Problem
from sixfold.gateway.routes import POLICY_KINDS
from sixfold_functions.deploy import catalog, owners, settings
from sixfold_functions.deploy.api.request import SOURCE
from sixfold_functions.deploy.entries import Upload
from sixfold_functions.deploy.revision import uploads
from sixfold_functions.iam import client as iam
from sixfold_functions.shared.aws import s3
from sixfold_functions.shared.stores import content_store
from sixfold_functions.shared.stores.content_store import ObjectNotFoundError, ObjectTooLargeError, Owner

ACTION = "s3:PutObject"
OBJECT_BYTES_MAX = 1 << 30
"""Maximum size of an object, and of all parts of an upload. No revision may be larger."""
STORED_BYTES_MAX = 100 << 30
"""Total size of the finished uploads from which new ones are rejected."""
UPLOADS_MAX = 10_000
UNFINISHED_MAX = 50
UNFINISHED_S_MAX = 12 * 3600
"""How long a multipart upload can take. It ends well before the garbage collection deletes it."""
REQUESTS_MAX = 64
"""Number of requests that a gateway serves at the same time. The AWS CLI sends ten."""
_PART_LIST_BYTES_MAX = 4 << 20
_OPERATIONS = {
    ("PUT", frozenset[str]()): "PutObject",
    ("POST", frozenset({"uploads"})): "CreateMultipartUpload",
    ("PUT", frozenset({"uploadId", "partNumber"})): "UploadPart",
    ("POST", frozenset({"uploadId"})): "CompleteMultipartUpload",
    ("DELETE", frozenset({"uploadId"})): "AbortMultipartUpload",
}
"""Operations by method and the names in the query."""
_UNSUPPORTED_HEADERS = (
    "if-",
    "x-amz-copy-source",
    "x-amz-object-lock-",
    "x-amz-rename-source",
    "x-amz-server-side-encryption",
    "x-amz-write-offset-bytes",
)
"""Prefixes of the headers that ask for something that does not happen here."""
_RESERVED_BUCKETS = (owners.BUCKET, "sixfold-artifacts")
_BUCKET = re.compile(r"[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]")
_KEY = re.compile(r"[^\x00-\x1f\ufffd-\uffff]{1,1024}")
_ETAG = re.compile(rb"<ETag>([^<]{0,200})</ETag>")
_PART_NUMBER = re.compile(rb"<PartNumber>\s*([0-9]{1,5})\s*</PartNumber>")
_DIGEST = re.compile(rb"([0-9a-f]{64})-1")


def build_route(gateway: Gateway) -> Route:
    """Returns the route for all S3 requests of the operator, users and roles."""
    return Route(
        path="/{path:path}",
        endpoint=_Endpoint(gateway).handle,
        methods=("GET", "HEAD", "PUT", "POST", "DELETE"),
        allow=("operator", *POLICY_KINDS),
        signed_for=s3.SERVICE,
        writes_files=True,
        body_bytes_max=OBJECT_BYTES_MAX,
        permission=Permission((ACTION,), (uploads.build_arn("*", "*"),)),
    )


class _Endpoint:
    """Authorizes and runs S3 requests."""

    def __init__(self, gateway: Gateway) -> None:
        self._process = gateway.process
        self._host = urlsplit(gateway.url).hostname
        self._recorder = iam.CallRecorder(gateway.process, SOURCE)
        self._request_count = 0

    async def handle(self, request: Request) -> Response:
        """Runs one request. Raises Problem."""
        host = request.url.hostname or ""
        if host.endswith(".localhost") and host != self._host:
            raise s3.build_error(400, "InvalidRequest", "expected the bucket in the path; use path-style addressing")
        bucket, _, key = request.scope["path"][1:].partition("/")
        operation = _find_operation(request, key)
        _check_names(bucket, key)
        if self._request_count >= REQUESTS_MAX:
            raise s3.build_error(503, "SlowDown", f"{REQUESTS_MAX} uploads are running; try again")
        self._request_count += 1
        try:
            call = iam.ApiCall.from_route(request, s3.SERVICE, operation, bucketName=bucket, key=key)
            return await _UploadCall(self._process, call, self._recorder).run(request)
        except AwsError as error:
            status = 403 if error.code == "AccessDeniedException" else error.status or 503
            raise Problem(status, error.message) from None
        finally:
            self._request_count -= 1


def _find_operation(request: Request, key: str) -> str:
    operation = _OPERATIONS.get((request.method, frozenset(request.query_params) - {"x-id"}))
    if operation is None or not key:
        raise s3.build_error(
            501,
            "NotImplemented",
            "Sixfold's S3 only takes revisions for deployments, by PutObject or a multipart upload. Buckets need not "
            "be created, and objects expire. Use `aws deploy push` or `aws s3 cp FILE s3://BUCKET/KEY`",
        )
    for name in request.headers:
        if name.startswith(_UNSUPPORTED_HEADERS):
            raise s3.build_error(501, "NotImplemented", f"Sixfold does not support {name[:80]}; upload without it")
    return operation


def _check_names(bucket: str, key: str) -> None:
    if bucket in _RESERVED_BUCKETS or not _BUCKET.fullmatch(bucket):
        raise s3.build_error(
            400,
            "InvalidBucketName",
            f"found the bucket {bucket[:80]!r}; expected 3 to 63 lower-case letters, digits, dots or hyphens, but not "
            + " or ".join(_RESERVED_BUCKETS),
        )
    if not uploads.is_own_bucket(bucket):
        raise s3.build_error(
            404,
            "NoSuchBucket",
            f"deployments read the bucket {bucket} from the store in {uploads.STORE_PREFIX}*; upload to that store, "
            f"or to a bucket whose name starts with {uploads.BUCKET_PREFIX}",
        )
    if not _KEY.fullmatch(key):
        raise s3.build_error(400, "InvalidArgument", "expected a key of at most 1,024 printable characters in UTF-8")


class _UploadCall(iam.ApiCall):
    """One call for one key."""

    async def run(self, request: Request) -> Response:
        """Checks the permission, and runs the operation. Raises Problem or AwsError."""
        await self.authorize(uploads.build_arn(self.parameters["bucketName"], self.parameters["key"]), action=ACTION)
        upload_id = request.query_params.get("uploadId", "")
        match self.call.operation:
            case "PutObject":
                return await self._put_object(request)
            case "CreateMultipartUpload":
                return await self._create()
            case "UploadPart":
                return await self._put_part(request, upload_id)
            case "CompleteMultipartUpload":
                return await self._complete(request, upload_id)
            case _:
                return await self._abort(upload_id)

    async def _put_object(self, request: Request) -> Response:
        upload = await self._store(self._new_upload(await catalog.read(self.process)), request.stream())
        await self._commit(catalog.UPLOADS.put(upload.id, upload))
        return Response(headers={"ETag": _quote_etag(upload.digest), "x-amz-version-id": upload.id})

    async def _create(self) -> Response:
        async with catalog.lock(self.process) as deploy_catalog:
            unfinished_count = sum(self._is_open(upload) for upload in deploy_catalog.uploads.values())
            if unfinished_count >= UNFINISHED_MAX:
                hours = UNFINISHED_S_MAX // 3600
                message = f"{UNFINISHED_MAX} multipart uploads are unfinished; abort some, or wait up to {hours} hours"
                raise s3.build_error(400, "TooManyUploads", message)
            upload = self._new_upload(deploy_catalog)
            await self._commit(catalog.UPLOADS.put(upload.id, upload))
        members = {"Bucket": upload.bucket, "Key": upload.key, "UploadId": upload.id}
        return s3.build_response("InitiateMultipartUploadResult", 200, **members)

    async def _put_part(self, request: Request, upload_id: str) -> Response:
        owner = uploads.build_parts_owner(self._get_open(await catalog.read(self.process), upload_id))
        number = request.query_params["partNumber"]
        objects = content_store.get_store(self.process.data_dir)
        sizes = await objects.list_sizes(owner)
        if not re.fullmatch(r"[1-9][0-9]{0,4}", number) or max(int(number), len(sizes) + 1) > s3.PARTS_MAX:
            raise s3.build_error(400, "InvalidArgument", f"expected at most {s3.PARTS_MAX} parts, numbered from 1")
        digest = await self._put(owner, request.stream(), OBJECT_BYTES_MAX - sum(sizes))
        return Response(headers={"ETag": _quote_etag(digest)})

    async def _complete(self, request: Request, upload_id: str) -> Response:
        digests = await _read_part_list(request)
        deploy_catalog = await catalog.read(self.process)
        upload = self._get(deploy_catalog, upload_id)
        if not upload.digest:  # otherwise the client has lost the response, and repeats its call
            chunks = self._read_parts(self._get_open(deploy_catalog, upload_id), digests)
            if request.headers.get("x-amz-checksum-type") != "COMPOSITE":  # each part was checked already
                checksums = {name: value for name, value in request.headers.items() if name.startswith("x-amz-")}
                chunks = s3.verify_checksums(chunks, checksums, {})
            finished = await self._store(upload, chunks)
            async with catalog.lock(self.process) as deploy_catalog:
                if not self._get(deploy_catalog, upload_id).digest:
                    await self._commit(catalog.UPLOADS.put(upload_id, finished))
                upload = self._get(await catalog.read(self.process), upload_id)
        members = {"Bucket": upload.bucket, "Key": upload.key, "ETag": _quote_etag(upload.digest)}
        response = s3.build_response("CompleteMultipartUploadResult", 200, **members)
        response.headers["x-amz-version-id"] = upload.id
        return response

    async def _abort(self, upload_id: str) -> Response:
        async with catalog.lock(self.process) as deploy_catalog:
            self._get_open(deploy_catalog, upload_id)
            await self._commit(catalog.UPLOADS.delete(upload_id))
        return Response(status_code=204)

    def _new_upload(self, deploy_catalog: catalog.Catalog) -> Upload:
        """Returns an upload without content. Raises Problem if there is no room for it."""
        stored_bytes = sum(upload.size_bytes for upload in deploy_catalog.uploads.values())
        if len(deploy_catalog.uploads) >= UPLOADS_MAX or stored_bytes >= STORED_BYTES_MAX:
            raise s3.build_error(
                400,
                "QuotaExceeded",
                f"found {len(deploy_catalog.uploads):,} uploads with {stored_bytes:,} bytes; the limits are "
                f"{UPLOADS_MAX:,} and {STORED_BYTES_MAX:,}. Lower {settings.UPLOAD_DAYS_VARIABLE} to delete old ones",
            )
        return Upload(secrets.token_hex(16), self.parameters["bucketName"], self.parameters["key"], self.now_s)

    def _get(self, deploy_catalog: catalog.Catalog, upload_id: str) -> Upload:
        upload = deploy_catalog.uploads.get(upload_id)
        if upload is None or (upload.bucket, upload.key) != (self.parameters["bucketName"], self.parameters["key"]):
            raise _no_upload_error()
        return upload

    def _get_open(self, deploy_catalog: catalog.Catalog, upload_id: str) -> Upload:
        upload = self._get(deploy_catalog, upload_id)
        if not self._is_open(upload):
            raise _no_upload_error()
        return upload

    def _is_open(self, upload: Upload) -> bool:
        return not upload.digest and self.now_s < upload.create_time + UNFINISHED_S_MAX

    async def _read_parts(self, upload: Upload, digests: Sequence[str]) -> AsyncIterator[bytes]:
        objects = content_store.get_store(self.process.data_dir)
        for digest in digests:
            try:
                async for chunk in objects.open(uploads.build_parts_owner(upload), digest):
                    yield chunk
            except ObjectNotFoundError:
                raise _invalid_part_error() from None

    async def _store(self, upload: Upload, chunks: AsyncIterator[bytes]) -> Upload:
        """Stores the content of an upload, and returns the upload as finished."""
        owner = uploads.build_owner(upload)
        digest = await self._put(owner, chunks, OBJECT_BYTES_MAX)
        objects = content_store.get_store(self.process.data_dir)
        return replace(upload, digest=digest, size_bytes=await objects.size(owner, digest))

    async def _put(self, owner: Owner, chunks: AsyncIterator[bytes], bytes_max: int) -> str:
        objects = content_store.get_store(self.process.data_dir)
        try:
            return await objects.put(owner, chunks, bytes_max=bytes_max)
        except ObjectTooLargeError:
            raise Problem(413, f"a revision has at most {OBJECT_BYTES_MAX:,} bytes; make it smaller") from None

    async def _commit(self, change: catalog.Change) -> None:
        await self.record(details={"versionId": change.key})
        await catalog.write(self.process, change)


async def _read_part_list(request: Request) -> list[str]:
    """Returns the digests of the parts that a CompleteMultipartUpload lists. Raises Problem."""
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > _PART_LIST_BYTES_MAX:
            raise Problem(413, f"the list of parts exceeds {_PART_LIST_BYTES_MAX:,} bytes")
    numbers = [int(digits) for digits in _PART_NUMBER.findall(body)]
    digests = [match[1].decode() for etag in _ETAG.findall(body) if (match := _DIGEST.search(etag))]
    if not 0 < len(numbers) <= s3.PARTS_MAX or len(digests) != len(numbers) or numbers != sorted(set(numbers)):
        raise _invalid_part_error()
    return digests


def _quote_etag(digest: str) -> str:
    return f'"{uploads.format_etag(digest)}"'


def _invalid_part_error() -> Problem:
    return s3.build_error(400, "InvalidPart", "expected the numbers and ETags of uploaded parts, in ascending order")


def _no_upload_error() -> Problem:
    return s3.build_error(404, "NoSuchUpload", "this key has no such multipart upload, or it has ended; start another")
