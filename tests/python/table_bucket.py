"""A writable stand-in for S3 on loopback, which can throttle the requests for a table's parts."""

from urllib.parse import unquote, urlsplit

from counting_bucket import CountingBucket, Handler, etag


def is_part(key):
    return key.startswith("table/part-")


class TableBucket(CountingBucket):
    """The bucket `s3://images`, with a table below `rows/`."""

    def __init__(self):
        super().__init__()
        self.RequestHandlerClass = TableHandler
        # The number of further writes of parts that get the response SlowDown.
        self.refusals = 0
        # AWS denies a missing object to a user who may list only some prefixes.
        self.denies_missing_objects = False
        self.ignores_conditions = False

    def parts(self):
        return sorted(filter(is_part, list(self.objects)))

    def listing(self, query):
        with self.changed:
            return super().listing(query)

    def refuses(self, key):
        with self.changed:
            is_refused = is_part(key) and self.refusals > 0
            self.refusals -= is_refused
            return is_refused


class TableHandler(Handler):
    def key(self):
        return unquote(urlsplit(self.path).path.removeprefix("/images").removeprefix("/"))

    def do_GET(self):
        if is_part(self.key()):
            self.server.count("reads of parts")
            # The first read only finds out which release has written the table.
            if self.server.counts["reads of parts"] > 1:
                self.server.hold_bulk_response()
        is_missing = self.key() and self.key() not in self.server.objects
        if is_missing and self.server.denies_missing_objects:
            return self.reply(403, b"<Error><Code>AccessDenied</Code></Error>")
        return super().do_GET()

    def do_PUT(self):
        content = self.rfile.read(int(self.headers["Content-Length"] or 0))
        source = self.headers["x-amz-copy-source"]
        if self.server.refuses(self.key()):
            return self.reply(503, b"<Error><Code>SlowDown</Code></Error>")
        with self.server.changed:
            if source:
                content = self.server.objects.get(unquote(source).removeprefix("/images/"))
            if content is None:
                return self.reply(404, b"<Error><Code>NoSuchKey</Code></Error>")
            is_conditional = self.headers["If-None-Match"] and not self.server.ignores_conditions
            if is_conditional and self.key() in self.server.objects:
                return self.reply(412, b"<Error><Code>PreconditionFailed</Code></Error>")
            self.server.objects[self.key()] = content
        return self.reply(200, b"<CopyObjectResult/>" if source else b"", etag(content))

    def do_DELETE(self):
        with self.server.changed:
            self.server.objects.pop(self.key(), None)
        self.reply(204, b"")
