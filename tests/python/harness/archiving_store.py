"""An object store on loopback whose objects can be archived.

It has the part of the APIs of S3 and Azure that alluvium uses for small objects. As in both
services, an archived object keeps its size, ETag and time in listings and for HEAD. GET fails.
"""

import datetime
import email.utils
import hashlib
import http.server
import re
import threading
import urllib.parse
from dataclasses import dataclass, field
from xml.sax.saxutils import escape

BUCKET = "data"
# The status and the code of a GET of an archived object, by URL scheme.
REFUSALS = {"s3": (403, "InvalidObjectState"), "az": (409, "BlobArchived")}


@dataclass
class StoredObject:
    body: bytes
    is_archived: bool = False
    time: datetime.datetime = field(default_factory=lambda: datetime.datetime.now(datetime.UTC))

    @property
    def etag(self) -> str:
        return f'"{hashlib.md5(self.body).hexdigest()}"'

    @property
    def http_time(self) -> str:
        return email.utils.format_datetime(self.time, usegmt=True)


class ArchivingStore(http.server.ThreadingHTTPServer):
    """One bucket of S3, or one container of Azure. `env` points alluvium to it."""

    request_queue_size = 128

    def __init__(self, scheme: str = "s3") -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.scheme = scheme
        self.url = f"{scheme}://{BUCKET}"
        self.objects: dict[str, StoredObject] = {}
        self.may_read = True
        endpoint = f"http://127.0.0.1:{self.server_port}"
        self.env = {
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "testtest",
            "AWS_REGION": "us-east-1",
            "AWS_ENDPOINT_URL": endpoint,
            "AZURE_STORAGE_ACCOUNT_NAME": "test",
            "AZURE_STORAGE_ACCOUNT_KEY": "dGVzdA==",
            "AZURE_STORAGE_ENDPOINT": endpoint,
        }
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *exception: object) -> None:
        self.shutdown()
        super().__exit__(*exception)

    def data_files(self, prefix: str) -> list[str]:
        keys = sorted(self.objects)
        return [key for key in keys if key.startswith(prefix) and key.endswith(".parquet")]

    def set_archived(self, keys: list[str], is_archived: bool) -> None:
        for key in keys:
            self.objects[key].is_archived = is_archived

    def listing(self, prefix: str) -> str:
        entries = ""
        for key, stored in sorted(self.objects.copy().items()):
            if not key.startswith(prefix):
                continue
            if self.scheme == "s3":
                entries += (
                    f"<Contents><Key>{escape(key)}</Key><Size>{len(stored.body)}</Size>"
                    f"<LastModified>{stored.time.isoformat()}</LastModified>"
                    f"<ETag>{stored.etag}</ETag></Contents>"
                )
            else:
                entries += (
                    f"<Blob><Name>{escape(key)}</Name><Properties>"
                    f"<Last-Modified>{stored.http_time}</Last-Modified>"
                    f"<Content-Length>{len(stored.body)}</Content-Length>"
                    f"<Content-Type>application/octet-stream</Content-Type>"
                    f"<Etag>{stored.etag}</Etag></Properties></Blob>"
                )
        if self.scheme == "s3":
            return f"<ListBucketResult>{entries}</ListBucketResult>"
        return f"<EnumerationResults><Blobs>{entries}</Blobs></EnumerationResults>"


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: ArchivingStore

    @property
    def key(self) -> str:
        path = urllib.parse.unquote(urllib.parse.urlsplit(self.path).path)
        return path.lstrip("/").removeprefix(BUCKET).lstrip("/")

    def do_GET(self) -> None:
        stored = self.server.objects.get(self.key)
        if not self.key:
            query = dict(urllib.parse.parse_qsl(urllib.parse.urlsplit(self.path).query))
            self.respond(200, self.server.listing(query.get("prefix", "")).encode())
        elif not self.server.may_read:
            self.refuse(403, "AccessDenied")
        elif not stored:
            self.refuse(404, "NoSuchKey")
        elif stored.is_archived and self.command == "GET":
            self.refuse(*REFUSALS[self.server.scheme])
        else:
            self.send_object(stored)

    do_HEAD = do_GET

    def do_PUT(self) -> None:
        stored = self.server.objects[self.key] = StoredObject(self.read_body())
        self.respond(200 if self.server.scheme == "s3" else 201, b"", {"ETag": stored.etag})

    def do_POST(self) -> None:
        """Deletes objects in bulk. Only S3's form is supported."""
        keys = re.findall("<Key>(.*?)</Key>", self.read_body().decode())
        for key in keys:
            self.server.objects.pop(key, None)
        deleted = "".join(f"<Deleted><Key>{key}</Key></Deleted>" for key in keys)
        self.respond(200, f"<DeleteResult>{deleted}</DeleteResult>".encode())

    def send_object(self, stored: StoredObject) -> None:
        headers = {"ETag": stored.etag, "Last-Modified": stored.http_time}
        if requested := re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", "")):
            first, last = int(requested[1]), min(int(requested[2]), len(stored.body) - 1)
            headers["Content-Range"] = f"bytes {first}-{last}/{len(stored.body)}"
            self.respond(206, stored.body[first : last + 1], headers)
        else:
            self.respond(200, stored.body, headers)

    def read_body(self) -> bytes:
        return self.rfile.read(int(self.headers.get("Content-Length", 0)))

    def refuse(self, status: int, code: str) -> None:
        self.respond(
            status, f"<Error><Code>{code}</Code><Message>refused</Message></Error>".encode()
        )

    def respond(self, status: int, body: bytes, headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass
