"""Revisions that were uploaded with S3's calls: which buckets have them, and how long they stay. Does no I/O.

Each upload is a new version of its key, and an entry of the catalog. Its id is both S3's upload id and version id.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping

from sixfold_functions.deploy import owners
from sixfold_functions.deploy.entries import RevisionLocation, Upload
from sixfold_functions.shared.stores.content_store import Owner

BUCKET_PREFIX = "sixfold-"
"""Buckets with this prefix are Sixfold's own, also if another store is configured."""
STORE_PREFIX = "SIXFOLD_DEPLOY_S3_"
"""The prefix of the variables that configure another store."""
OWNER_KIND = "upload"
PARTS_OWNER_KIND = "upload-parts"


def is_own_bucket(bucket: str) -> bool:
    """Returns whether the objects of `bucket` are uploads to the gateway."""
    has_other_store = any(value for name, value in os.environ.items() if name.startswith(STORE_PREFIX))
    return bucket != owners.BUCKET and (bucket.startswith(BUCKET_PREFIX) or not has_other_store)


def build_arn(bucket: str, key: str) -> str:
    """Returns the ARN of an object, for a permission check."""
    return f"arn:aws:s3:::{bucket}/{key}"


def build_owner(upload: Upload) -> Owner:
    """Returns the owner of an upload's content."""
    return Owner(OWNER_KIND, upload.id)


def build_parts_owner(upload: Upload) -> Owner:
    """Returns the owner of the parts of a multipart upload."""
    return Owner(PARTS_OWNER_KIND, upload.id)


def format_etag(digest: str) -> str:
    """Returns the ETag of an object or a part, without quotes. Without the hyphen, clients would take it for an MD5."""
    return f"{digest}-1"


class UploadIndex:
    """Finds finished uploads by bucket, key and version."""

    def __init__(self, oldest_first: Iterable[Upload]) -> None:
        self._uploads = {
            (upload.bucket, upload.key, version): upload
            for upload in oldest_first
            if upload.digest
            for version in (upload.id, "")
        }

    def find(self, bucket: str, key: str, version: str = "") -> Upload | None:
        """Returns a version of an object, by default the newest; None if there is none."""
        return self._uploads.get((bucket, key, version))

    def select(self, locations: Iterable[RevisionLocation]) -> set[Upload]:
        """Returns the uploads that `locations` name."""
        objects: Iterable[Mapping[str, str]] = (location.get("s3Location", {}) for location in locations)
        matches = (self.find(s3.get("bucket", ""), s3.get("key", ""), s3.get("version", "")) for s3 in objects)
        return {upload for upload in matches if upload}
