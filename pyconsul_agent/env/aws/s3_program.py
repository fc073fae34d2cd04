"""Lists, uploads and deletes objects in an S3 bucket: a program that the agent runs for each operation.

It reads a JSON object with `operation`, `settings` and `arguments`. Its last line is the result as JSON, or with exit
code 1 the cause and the fix. It runs in its own process for the reasons given in `lookup`.

Error messages from the store and from botocore can quote a request or a credential, so none of them is printed.
"""

from __future__ import annotations

import base64
import hashlib
import json
import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from typing import Any

from botocore import exceptions
from botocore.config import Config

from pyconsul_agent.env.aws.lookup import go_compatible_session

REQUEST_ATTEMPTS_MAX = 2
CONNECT_TIMEOUT_S, READ_TIMEOUT_S = 5.0, 20.0
CHUNK_BYTES = 1 << 20
LISTED_OBJECTS_MAX = 1000
DEFAULT_REGION = "us-east-1"
ADDRESSING_STYLES = {None: "auto", True: "path", False: "virtual"}

PERMISSION_BY_OPERATION = {
    "ListObjectsV2": "s3:ListBucket",
    "PutObject": "s3:PutObject",
    "GetObject": "s3:GetObject",
    "DeleteObject": "s3:DeleteObject, or set backup.s3.prune = false",
}
FIXES_BY_CODE = {
    "NoSuchBucket": "create the bucket, or correct backup.s3.bucket",
    "InvalidAccessKeyId": "correct the access key ID",
    "SignatureDoesNotMatch": "correct the secret access key",
    "ExpiredToken": "renew the credentials",
    "InvalidToken": "correct the session token",
    "RequestTimeTooSkewed": "correct this machine's clock",
    "AuthorizationHeaderMalformed": "correct backup.s3.region",
    "PermanentRedirect": "correct backup.s3.region",
}
UNREACHABLE_HINT = "check backup.s3.endpoint, the network and the store"
CAUSES_BY_ERROR = (
    (exceptions.NoCredentialsError, "no credentials were found: set them in backup.s3, or give the machine a role"),
    (exceptions.PartialCredentialsError, "the credentials are incomplete: set both the key ID and the secret key"),
    (exceptions.CredentialRetrievalError, "the credentials cannot be retrieved: check their provider"),
    (exceptions.ProfileNotFound, "the AWS profile does not exist: correct AWS_PROFILE"),
    (exceptions.SSLError, "the TLS connection to the store failed: check backup.s3.ca_file and backup.s3.endpoint"),
    ((exceptions.ConnectTimeoutError, exceptions.ReadTimeoutError), f"the store is not responding: {UNREACHABLE_HINT}"),
    (exceptions.ConnectionError, f"cannot connect to the store: {UNREACHABLE_HINT}"),
    (exceptions.ConnectionClosedError, f"the store closed the connection: {UNREACHABLE_HINT}"),
)


class CopyDiffers(Exception):
    """Raised when the object that was read back differs from the uploaded file."""


class Bucket:
    """Provides access to the objects directly under the prefix. `settings` contains the `backup.s3` settings."""

    def __init__(self, settings: Mapping[str, Any]) -> None:
        self._name = settings["bucket"]
        self._prefix = settings["prefix"]
        session = go_compatible_session()
        # Many compatible stores reject or mishandle the trailing checksums that botocore sends by default.
        os.environ.setdefault("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required")
        os.environ.setdefault("AWS_RESPONSE_CHECKSUM_VALIDATION", "when_required")
        region = settings["region"] or os.environ.get("AWS_REGION") or session.get_config_variable("region")
        self._client = session.create_client(
            "s3",
            region_name=region or DEFAULT_REGION,
            endpoint_url=settings["endpoint"] or None,
            verify=settings["ca_file"] or None,
            aws_access_key_id=settings["access_key_id"] or None,
            aws_secret_access_key=settings["secret_access_key"] or None,
            aws_session_token=settings["session_token"] or None,
            config=Config(
                retries={"mode": "standard", "total_max_attempts": REQUEST_ATTEMPTS_MAX},
                connect_timeout=CONNECT_TIMEOUT_S,
                read_timeout=READ_TIMEOUT_S,
                s3={"addressing_style": ADDRESSING_STYLES[settings["path_style"]]},
            ),
        )

    def sizes(self, containing: str, wanted: Sequence[str]) -> dict[str, int]:
        """Return the sizes of the objects whose names contain a substring.

        The result is limited to the last `LISTED_OBJECTS_MAX` objects and those that were explicitly requested.
        """
        size_by_name = {}
        paginator = self._client.get_paginator("list_objects_v2")
        for page in paginator.paginate(Bucket=self._name, Prefix=self._prefix, Delimiter="/"):
            for entry in page.get("Contents", ()):
                name = entry["Key"].removeprefix(self._prefix)
                if containing in name:
                    size_by_name[name] = entry["Size"]
        return {
            name: size_by_name[name]
            for name in (*sorted(size_by_name)[-LISTED_OBJECTS_MAX:], *wanted)
            if name in size_by_name
        }

    def copy(self, path: str, exists: bool) -> None:
        """Upload a file and verify it by reading it back. Skip the upload if the object `exists` and is identical."""
        key = self._prefix + os.path.basename(path)
        with open(path, "rb") as file:
            sha256 = hashlib.file_digest(file, "sha256").digest()
            if exists and self._sha256_of(key) == sha256:
                return
            file.seek(0)
            md5 = hashlib.file_digest(file, lambda: hashlib.md5(usedforsecurity=False)).digest()
            file.seek(0)
            self._client.put_object(Bucket=self._name, Key=key, Body=file, ContentMD5=base64.b64encode(md5).decode())
        if self._sha256_of(key) != sha256:
            raise CopyDiffers

    def delete(self, names: Sequence[str]) -> None:
        """Delete objects one at a time, because not every S3-compatible store supports batch deletion."""
        for name in names:
            self._client.delete_object(Bucket=self._name, Key=self._prefix + name)

    def _sha256_of(self, key: str) -> bytes:
        digest = hashlib.sha256()
        with closing(self._client.get_object(Bucket=self._name, Key=key)["Body"]) as body:
            for chunk in body.iter_chunks(CHUNK_BYTES):
                digest.update(chunk)
        return digest.digest()


def cause_and_fix(error: Exception) -> str:
    """Describe an error's cause and fix in one line, without quoting the original message."""
    if isinstance(error, exceptions.ClientError):
        error_code = str(error.response.get("Error", {}).get("Code"))
        status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode")
        if error_code not in FIXES_BY_CODE and not re.fullmatch(r"(?:[A-Z][a-z]+){1,8}", error_code):
            error_code = f"status {status}"
        fix = "check the backup.s3 settings and the object store's logs"
        if status == 403:
            fix = f"allow {PERMISSION_BY_OPERATION.get(error.operation_name, 'it')}"
        return f"{error.operation_name} failed with {error_code}: {FIXES_BY_CODE.get(error_code, fix)}"
    if isinstance(error, CopyDiffers):
        return "the uploaded copy differs from the backup: check the store"
    for kinds, text in CAUSES_BY_ERROR:
        if isinstance(error, kinds):
            return text
    if isinstance(error, OSError) and error.filename:
        return f"cannot read {error.filename}: {error.strerror}"
    return f"the request failed with {type(error).__name__}: check backup.s3, the credentials and the store"


def main() -> int:
    """Read an operation from stdin, perform it, and return the exit code."""
    request = json.load(sys.stdin)
    try:
        bucket = Bucket(request["settings"])
        operations: dict[str, Callable[..., object]] = {
            "sizes": bucket.sizes,
            "copy": bucket.copy,
            "delete": bucket.delete,
        }
        print(json.dumps(operations[request["operation"]](**request["arguments"])))
    except Exception as error:  # top-level error handler
        print(cause_and_fix(error))
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
