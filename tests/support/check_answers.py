"""Unusual responses to an HTTP check, grouped by how Consul 1.16.4 treats them."""

import gzip

OK = b"HTTP/1.1 200 OK\r\n"
END = b"Content-Length: 2\r\n\r\nhi"
CHUNKED_HEAD = OK + b"Transfer-Encoding: chunked\r\n\r\n"
ACCEPTED_RESPONSES = {
    "the same length twice": OK + b"Content-Length: 2\r\n" + END,
    "a space before the colon": OK + b"X-Served-By : web\r\n" + END,
    "a space in a name": OK + b"Served By: web\r\n" + END,
    "a length with a space before the colon": OK + b"Content-Length : 1\r\n\r\nhi",
    "a length among spaces": OK + b"Content-Length: \t002 \r\n\r\nhi",
    "a folded header": OK + b"X: a\r\n b\r\n\tc\r\n" + END,
    "an empty value": OK + b"X:\r\n" + END,
    "a value beyond ASCII": OK + b"X: \xe9\xff\r\n" + END,
    "a header of 2 MB": OK + b"X: " + b"a" * 2_000_000 + b"\r\n" + END,
    "many headers": OK + b"".join(b"X-%d: a\r\n" % number for number in range(2000)) + END + b"more",
    "two spaces before the status": b"HTTP/1.1  200 OK\r\n" + END,
    "no reason": b"HTTP/1.1 200\r\n" + END,
    "an empty reason": b"HTTP/1.1 200 \r\n" + END,
    "control characters in the reason": b"HTTP/1.1 200 O\x01\tK\r\n" + END,
    "HTTP/1.2": b"HTTP/1.2 200 OK\r\n" + END,
    "HTTP/2.0": b"HTTP/2.0 200 OK\r\n" + END,
    "HTTP/0.9": b"HTTP/0.9 200 OK\r\n" + END,
    "line feeds alone": b"HTTP/1.1 200 OK\nContent-Length: 2\n\nhi",
    "interim answers": b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + OK + END,
    "HTTP/1.0 that claims chunks": b"HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nhi",
    "chunks in capitals": OK + b"Transfer-Encoding: Chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n",
    "chunks with extensions and trailers": CHUNKED_HEAD + b"1;a=b\r\nh\r\n1 \r\ni\r\n0\r\nX: y\r\n\r\n",
    "chunks and a length": OK + b"Content-Length: 9\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n",
    "a broken chunk": CHUNKED_HEAD + b"2\r\nhi\r\nzz\r\n",
    "a short body": OK + b"Content-Length: 9\r\n\r\nhi",
    "a long body": OK + END + b" and more",
    "no content with a length": b"HTTP/1.1 204 No Content\r\n" + END,
    "an upgrade that is only offered": OK + b"Connection: Upgrade\r\nUpgrade: h2c\r\n" + END,
    "gzip in two members": OK
    + b"Content-Encoding: gzip\r\n\r\n"
    + gzip.compress(b"h", mtime=0)
    + gzip.compress(b"i", mtime=0),
    "gzip that is none": OK + b"Content-Encoding: gzip\r\n" + END,
}
"""Responses that pass the check. The body is `hi`, or empty for those in `BODYLESS_STATUSES`."""
WITHOUT_BODY = ("no content with a length", "gzip that is none")
REJECTED_RESPONSES = {
    "two lengths": OK + b"Content-Length: 3\r\n" + END,
    "a length that is no number": OK + b"Content-Length: two\r\n\r\nhi",
    "a negative length": OK + b"Content-Length: -1\r\n\r\nhi",
    "a line without a colon": OK + b"nothing\r\n" + END,
    "a bracket in a name": OK + b"X(1): a\r\n" + END,
    "a status of four digits": b"HTTP/1.1 2000 OK\r\n" + END,
    "a tab before the status": b"HTTP/1.1\t200 OK\r\n" + END,
    "small letters in the protocol": b"http/1.1 200 OK\r\n" + END,
    "a head without an end": OK + b"X: a\r\n",
}
