"""A program that stands in for Slack and for a heartbeat monitor, on port 9000. It prints what it receives."""

import json
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    """Accepts every request."""

    def do_GET(self) -> None:
        self._accept(f"heartbeat {self.path}")

    def do_POST(self) -> None:
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self._accept(message["text"].replace("\u200b", ""))

    def _accept(self, text: str) -> None:
        print(text, flush=True)
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        """Keep the access log out of the output."""


if __name__ == "__main__":
    with ThreadingHTTPServer(("", 9000), Handler) as server:
        server.serve_forever()
