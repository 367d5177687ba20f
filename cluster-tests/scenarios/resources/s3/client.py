"""An S3 client that uses boto3 with default settings. Keys and the endpoint come from the environment."""

import base64
import http.client
import io
import os
import ssl
import sys
import urllib.error
import urllib.parse
import urllib.request

import boto3
from botocore.auth import S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.exceptions import ClientError

BUCKET = "drop"
s3 = boto3.client("s3")


def code(call, **args):
    """Returns the code of the S3 error that the call raises."""
    try:
        call(Bucket=BUCKET, **args)
    except ClientError as error:
        return error.response["Error"]["Code"]
    return "none"


def content(key, **args):
    return s3.get_object(Bucket=BUCKET, Key=key, **args)["Body"].read()


def fetch(url, method="GET", data=None, headers={}):
    trust = ssl.create_default_context(cafile=os.environ["AWS_CA_BUNDLE"])
    try:
        with urllib.request.urlopen(urllib.request.Request(url, data, headers, method=method), context=trust) as answer:
            return answer.status, answer.read()
    except urllib.error.HTTPError as error:
        return error.code, error.read()


def files():
    """Objects round-trip unchanged, and are listed once each in S3 key order."""
    keys = ["a b+%&<ü>.txt", "dir-2/x", "dir.txt", "dir/x", "dir/y/z"]
    for key in reversed(keys):
        s3.put_object(Bucket=BUCKET, Key=key, Body=key.encode(), Metadata={"from": "boto3"})
    for list_objects in ["list_objects", "list_objects_v2"]:
        pages = s3.get_paginator(list_objects).paginate(Bucket=BUCKET, PaginationConfig={"PageSize": 1})
        found = [file["Key"] for page in pages for file in page["Contents"]]
        assert found == keys, found
    page = s3.list_objects_v2(Bucket=BUCKET, Delimiter="/")
    assert [folder["Prefix"] for folder in page["CommonPrefixes"]] == ["dir-2/", "dir/"], page
    assert content(keys[0]) == keys[0].encode()
    assert content("dir/y/z", Range="bytes=4-5") == b"y/"
    assert s3.head_object(Bucket=BUCKET, Key="dir/x")["Metadata"] == {"from": "boto3"}
    for checksum in ["CRC32", "SHA1", "SHA256"]:
        body = os.urandom(200_000)
        s3.put_object(Bucket=BUCKET, Key="sum", Body=io.BytesIO(body), ChecksumAlgorithm=checksum)
        assert content("sum") == body, checksum
    s3.copy_object(Bucket=BUCKET, Key="copy", CopySource={"Bucket": BUCKET, "Key": "dir/x"})
    assert content("copy") == b"dir/x"


def refusals():
    """Unsupported and forbidden operations fail with the matching S3 error code."""
    assert code(s3.get_object, Key="nobody") == "NoSuchKey"
    assert code(s3.get_object, Key="dir") == "NoSuchKey"
    assert code(s3.get_object, Key="link") == "AccessDenied"
    assert code(s3.get_object, Key="dir/x", Range="bytes=99-") == "InvalidRange"
    assert code(s3.put_object, Key="../out", Body=b"") == "InvalidArgument"
    for key, other in (("dir/x/below/a-file", "`dir/x`"), ("dir", "`dir/`")):
        try:
            s3.put_object(Bucket=BUCKET, Key=key, Body=b"")
            raise AssertionError(f"{key} was created")
        except ClientError as error:
            assert error.response["Error"]["Code"] == "OperationAborted" and other in str(error), error
    assert code(s3.put_object, Key="dir/x", Body=b"", IfNoneMatch="*") == "PreconditionFailed"
    assert code(s3.delete_object, Key="dir/x", IfMatch='"stale"') == "PreconditionFailed"
    assert code(s3.put_object_tagging, Key="dir/x", Tagging={"TagSet": []}) == "NotImplemented"
    assert content("dir/x") == b"dir/x"
    wrong = s3.put_object
    assert code(wrong, Key="bad", Body=b"x", ContentMD5="1B2M2Y8AsgTpgAmY7PhCfg==") == "BadDigest"
    answer = s3.delete_objects(Bucket=BUCKET, Delete={"Objects": [{"Key": "sum"}, {"Key": "bad"}, {"Key": "../out"}]})
    assert [file["Key"] for file in answer["Deleted"]] == ["sum", "bad"], answer
    assert [file["Code"] for file in answer["Errors"]] == ["InvalidArgument"], answer
    assert "(Warren agent: " in answer["Errors"][0]["Message"], answer
    try:
        raise AssertionError(s3.list_objects_v2(Bucket="missing"))
    except ClientError as error:
        assert "NoSuchBucket" in str(error) and ", session " in str(error), error


def login(token):
    return {"Authorization": "Basic " + base64.b64encode(f"x:{token}".encode()).decode()}


def pages(token):
    """A cross-origin page cannot use the browser's credentials, regardless of the URL."""
    url = os.environ["AWS_ENDPOINT_URL"] + "/evil"
    headers = {"Origin": "https://evil.example", **login(token)}
    for query in ["", "?X-Amz-Signature=x"]:
        status, text = fetch(url + query, "PUT", b"x", headers)
        assert status == 403, (query, status, text)
    assert code(s3.get_object, Key="evil") == "NoSuchKey"


def urls():
    """A presigned URL is valid only for the signed request, and does not reveal the keys."""
    signer = boto3.client("s3", config=Config(signature_version="s3v4"))
    url = signer.generate_presigned_url("get_object", {"Bucket": BUCKET, "Key": "dir/x"})
    assert fetch(url) == (200, b"dir/x")
    assert fetch(url, "DELETE")[0] == 403 and fetch(url.replace("dir/x", "dir.txt"))[0] == 403
    url = signer.generate_presigned_url("put_object", {"Bucket": BUCKET, "Key": "signed"})
    assert fetch(url, "PUT", b"by url")[0] == 200 and content("signed") == b"by url"
    # Some SDKs sign metadata as query parameters.
    request = AWSRequest("PUT", os.environ["AWS_ENDPOINT_URL"] + f"/{BUCKET}/signed?x-amz-meta-mtime=1000000000")
    S3SigV4QueryAuth(boto3.Session().get_credentials(), "s3", "us-east-1").add_auth(request)
    assert fetch(request.url, "PUT", b"dated")[0] == 200
    assert s3.head_object(Bucket=BUCKET, Key="signed")["LastModified"].timestamp() == 1_000_000_000
    # A browser may also send stale credentials.
    assert fetch(signer.generate_presigned_url("get_object", {"Bucket": BUCKET, "Key": "dir/x"}), headers=login("wrn_old"))[0] == 200
    older = boto3.client("s3", config=Config(signature_version="s3"))
    status, text = fetch(older.generate_presigned_url("get_object", {"Bucket": BUCKET, "Key": "dir/x"}))
    assert status == 403 and b"s3v4" in text, text


def signed_headers():
    """The holder of a signed URL cannot remove a signed header by declaring it hop-by-hop."""
    signer = boto3.client("s3", config=Config(signature_version="s3v4"))
    create_only = {"Bucket": BUCKET, "Key": "dir/x", "IfNoneMatch": "*"}
    url = urllib.parse.urlsplit(signer.generate_presigned_url("put_object", create_only))
    trust = ssl.create_default_context(cafile=os.environ["AWS_CA_BUNDLE"])
    # urllib would replace the Connection header.
    connection = http.client.HTTPSConnection(url.netloc, context=trust)
    connection.request("PUT", f"{url.path}?{url.query}", b"new", {"If-None-Match": "*", "Connection": "if-none-match"})
    status = connection.getresponse().status
    assert status == 412 and content("dir/x") == b"dir/x", status


def other_port(other):
    """A signed URL does not work on another resource that has the same bucket name and allows the same caller."""
    own = os.environ["AWS_ENDPOINT_URL"]
    signer = boto3.client("s3", config=Config(signature_version="s3v4"))
    url = signer.generate_presigned_url("get_object", {"Bucket": BUCKET, "Key": "dir/x"})
    headers = {"Host": own.removeprefix("https://")}
    assert fetch(url, headers=headers) == (200, b"dir/x")
    status, text = fetch(url.replace(own, other), headers=headers)
    assert status == 421 and b"another port" in text, (status, text)


def begin():
    """Starts a multipart upload, and prints its ID and the ETags of its parts."""
    upload = s3.create_multipart_upload(Bucket=BUCKET, Key="big", Metadata={"parts": "4"})["UploadId"]
    send = lambda number: s3.upload_part(
        Bucket=BUCKET, Key="big", UploadId=upload, PartNumber=number, Body=bytes([number]) * 1_000_000
    )
    print(upload, *[send(number)["ETag"] for number in range(1, 5)])


def finish(upload, *tags):
    """Completes the upload twice, like a client that retries after losing the first response."""
    parts = {"Parts": [{"PartNumber": number, "ETag": tag} for number, tag in enumerate(tags, 1)]}
    end = lambda: s3.complete_multipart_upload(Bucket=BUCKET, Key="big", UploadId=upload, MultipartUpload=parts)
    assert end()["ETag"] == end()["ETag"]
    assert content("big") == b"".join(bytes([number]) * 1_000_000 for number in range(1, 5))
    assert s3.head_object(Bucket=BUCKET, Key="big")["Metadata"] == {"parts": "4"}


def refused(expected):
    found = code(s3.put_object, Key="late", Body=b"late")
    assert found == expected, found


globals()[sys.argv[1]](*sys.argv[2:])
