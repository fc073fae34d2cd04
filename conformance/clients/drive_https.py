"""Uses `requests` and py-consul over HTTPS with a client certificate; runs in an environment that has them.

    drive_https.py HOST PORT CA CERTIFICATE KEY

Prints one JSON object per step, with the fields `step`, `good` and `detail`.
"""

from __future__ import annotations

import json
import sys
from typing import Any

import consul
import requests

HOST, PORT, CA, CERTIFICATE, KEY = sys.argv[1:]
URL = f"https://{HOST}:{PORT}/v1/kv/python"


def note(step: str, passed: Any, detail: Any = "") -> None:
    print(json.dumps({"step": step, "good": bool(passed), "detail": str(detail)}), flush=True)


def main() -> None:
    with requests.Session() as session:
        session.verify, session.cert = CA, (CERTIFICATE, KEY)
        note("requests: write", session.put(URL, data=b"value").json() is True)
        answer = session.get(URL, params={"raw": ""})
        note("requests: read on the same connection", answer.content == b"value", answer.content)
    try:
        note("requests: nothing without a certificate", False, requests.get(URL, verify=CA, timeout=10).status_code)
    except requests.exceptions.RequestException as error:
        note("requests: nothing without a certificate", "certificate" in str(error).lower(), error)
    try:
        note("requests: no trust without the CA", False, requests.get(URL, timeout=10).status_code)
    except requests.exceptions.SSLError as error:
        note("requests: no trust without the CA", "CERTIFICATE_VERIFY_FAILED" in str(error), error)
    client = consul.Consul(host=HOST, port=int(PORT), scheme="https", verify=CA, cert=(CERTIFICATE, KEY))
    _, row = client.kv.get("python")
    note("py-consul: read", row["Value"] == b"value", row)
    index, _ = client.catalog.nodes()
    note("py-consul: a blocking query", int(client.catalog.nodes(index=index, wait="1s")[0]) >= int(index))


if __name__ == "__main__":
    main()
