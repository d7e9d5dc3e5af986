"""boto3 with MinIO. Paths and headers are signed, so the server notices any change."""

import unittest
from contextlib import closing
from urllib.request import urlopen

import boto3
from botocore.config import Config

import lab

BUCKET = lab.WAY
KEYS = [
    "plain",
    "/photos/a.jpg",
    "tab\there",
    "one two+three",
    "größe/写真",
    "50%",
    "escaped%2Fslash",
    "why?#not",
    "name;version=1&x",
    "back\\slash",
    '<"quoted">',
    "..dots/.file",
]


def is_ready() -> bool:
    with closing(lab.connect("s3")) as connection:
        connection.request("GET", "/minio/health/cluster")
        return connection.getresponse().status == 200


class Objects(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        lab.wait_for("MinIO to be ready", is_ready)

        # A retry would hide a failed request.
        config = Config(region_name="us-east-1", signature_version="s3v4", retries={"max_attempts": 0})
        session = boto3.Session(aws_access_key_id=lab.USER, aws_secret_access_key="long-secret")
        cls.s3 = session.client("s3", endpoint_url=lab.url("s3"), config=config)
        cls.addClassCleanup(cls.s3.close)
        cls.s3.create_bucket(Bucket=BUCKET)

    def test_unusual_keys_are_read_back(self) -> None:
        for key in KEYS:
            with self.subTest(key=key):
                content = key.encode()
                self.s3.put_object(Bucket=BUCKET, Key=key, Body=content)
                self.assertEqual(self.s3.get_object(Bucket=BUCKET, Key=key)["Body"].read(), content)

                signed_url = self.s3.generate_presigned_url("get_object", {"Bucket": BUCKET, "Key": key})
                with urlopen(signed_url, timeout=lab.MAX_WAIT_SECONDS) as response:
                    self.assertEqual(response.read(), content)

    def test_multipart_upload_is_read_back_in_ranges(self) -> None:
        # boto3 splits transfers into parts of 8 MiB.
        lab.write_random("sent", 9 * lab.MIB)

        self.s3.upload_file("sent", BUCKET, "large")
        self.s3.download_file(BUCKET, "large", "received")

        self.assertEqual(lab.digest("received"), lab.digest("sent"))

    def test_empty_object_keeps_its_metadata(self) -> None:
        self.s3.put_object(Bucket=BUCKET, Key="empty", Body=b"", Metadata={"made_by": "ann"})

        head = self.s3.head_object(Bucket=BUCKET, Key="empty")
        self.assertEqual(head["ContentLength"], 0)
        self.assertEqual(head["Metadata"], {"made_by": "ann"})

    def test_refused_upload_gets_the_servers_error(self) -> None:
        with self.assertRaises(self.s3.exceptions.NoSuchBucket):
            self.s3.put_object(Bucket="missing", Key="key", Body=bytes(100_000))
