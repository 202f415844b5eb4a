"""A read-only stand-in for S3 on loopback, which counts requests and bytes."""

import hashlib
import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

# A response of this size is data, and not a header or a sample.
BULK_BYTES = 500_000


def etag(content):
    return f'"{hashlib.sha256(content).hexdigest()}"'


class CountingBucket(ThreadingHTTPServer):
    """The bucket `s3://images`. `counts` has the requests by kind, and the downloaded `bytes`."""

    request_queue_size = 256

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.objects = {}
        self.counts = Counter()
        self.changed = threading.Condition()
        # A bulk response waits until this many have been in flight at once, or for two seconds.
        self.awaited_peak = 0

    def count(self, name, amount=1):
        with self.changed:
            self.counts[name] += amount

    def hold_bulk_response(self):
        with self.changed:
            self.counts["in flight"] += 1
            self.counts["peak"] = max(self.counts["peak"], self.counts["in flight"])
            self.changed.notify_all()
            self.changed.wait_for(lambda: self.counts["peak"] >= self.awaited_peak, timeout=2)
            self.counts["in flight"] -= 1

    def listing(self, query):
        after = query.get("continuation-token") or query.get("start-after", "")
        prefix = query.get("prefix", "")
        keys = sorted(key for key in self.objects if key.startswith(prefix) and key > after)
        page = keys[: int(query.get("max-keys", 1_000))]
        text = f"<IsTruncated>{str(page != keys).lower()}</IsTruncated>"
        text += f"<KeyCount>{len(page)}</KeyCount>"
        if page != keys:
            text += f"<NextContinuationToken>{page[-1]}</NextContinuationToken>"
        for key in page:
            content = self.objects[key]
            text += f"<Contents><Key>{key}</Key><Size>{len(content)}</Size>"
            text += "<LastModified>2027-01-01T00:00:00.000Z</LastModified>"
            text += f"<ETag>{etag(content)}</ETag></Contents>"
        return f"<ListBucketResult>{text}</ListBucketResult>".encode()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        url = urlsplit(self.path)
        key = unquote(url.path.removeprefix("/images").removeprefix("/"))
        self.server.count(self.command if key else "LIST")
        if not key:
            self.reply(200, self.server.listing(dict(parse_qsl(url.query))))
        elif key not in self.server.objects:
            self.reply(404, b"<Error><Code>NoSuchKey</Code></Error>")
        else:
            self.send_object(self.server.objects[key])

    def do_HEAD(self):
        self.do_GET()

    def send_object(self, content):
        body = content
        if wanted := self.headers["Range"]:
            first, last = map(int, wanted.removeprefix("bytes=").split("-"))
            body = content[first : last + 1]
        if self.command == "GET":
            self.server.count("bytes", len(body))
            if len(body) >= BULK_BYTES:
                self.server.hold_bulk_response()
        self.reply(206 if wanted else 200, body, etag(content))

    def reply(self, status, body, tag=""):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", tag)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *_):
        pass
