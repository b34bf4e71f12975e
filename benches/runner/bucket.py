"""Serves a directory as a read-only S3 bucket on loopback, with a delay before each response."""

import contextlib
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

NAME = "bucket"
PAGE_KEYS = 1000


class Server(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, root: Path, delay_seconds: float) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.files = {str(file.relative_to(root)): file for file in root.rglob("*") if file.is_file()}
        self.delay_seconds = delay_seconds

    def listing(self, query: dict[str, str]) -> str:
        prefix = query.get("prefix", "")
        names = {name for name in self.files if name.startswith(prefix)}
        if "delimiter" in query:
            names = {prefix + "".join(name.removeprefix(prefix).partition("/")[:2]) for name in names}
        rest = sorted(name for name in names if name > query.get("continuation-token", ""))
        items = [self.describe(name) for name in rest[:PAGE_KEYS]]
        if len(rest) > PAGE_KEYS:
            items.append(f"<NextContinuationToken>{rest[PAGE_KEYS - 1]}</NextContinuationToken>")
        return f"<ListBucketResult>{''.join(items)}</ListBucketResult>"

    def describe(self, name: str) -> str:
        if name not in self.files:
            return f"<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>"
        details = f"<Size>{self.files[name].stat().st_size}</Size><LastModified>1970-01-01T00:00:00Z</LastModified>"
        return f"<Contents><Key>{name}</Key>{details}</Contents>"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Server

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        """Keeps successful requests out of the output."""

    def send_headers(self, length: int) -> None:
        self.send_response(200)
        self.send_header("Content-Length", str(length))
        self.send_header("ETag", '"constant"')
        self.send_header("Last-Modified", self.date_time_string(0))
        self.end_headers()

    def do_GET(self) -> None:
        time.sleep(self.server.delay_seconds)
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query))
        if "list-type" in query:
            body = self.server.listing(query).encode()
            self.send_headers(len(body))
            self.wfile.write(body)
        elif file := self.server.files.get(unquote(url.path).removeprefix(f"/{NAME}/")):
            self.send_headers(file.stat().st_size)
            with file.open("rb") as content:
                self.connection.sendfile(content)
        else:
            self.send_error(404)


@contextlib.contextmanager
def serving(root: Path, delay_seconds: float) -> Iterator[str]:
    """Yields the endpoint of a bucket with the files that are in `root` now."""
    with Server(root, delay_seconds) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
