"""Writes and reads secrets at this machine's Vault, and prints the results as `machine_load.py` does.

No request waits for an earlier one, or follows a standby's redirection. The arguments are a token and a key prefix.
"""

import http.client
import itertools
import json
import sys
import threading
import time
from contextlib import closing

PAUSE_S = 0.5
TIMEOUT_S = 120.0


def send(kind, token, method, key):
    line = {"kind": kind, "key": key, "began": time.time(), "result": None, "error": ""}
    headers = {"X-Vault-Token": token, "X-Vault-No-Request-Forwarding": "true"}
    try:
        with closing(http.client.HTTPConnection("127.0.0.1", 8200, timeout=TIMEOUT_S)) as connection:
            connection.request(method, f"/v1/kv/{key}", '{"value": 1}' if method == "PUT" else None, headers)
            line["result"] = connection.getresponse().status
    except OSError as error:
        line["error"] = repr(error)
    sys.stdout.write(json.dumps({**line, "ended": time.time()}) + "\n")
    sys.stdout.flush()


def main(token, prefix):
    for number in itertools.count():
        threading.Thread(target=send, args=("write", token, "PUT", f"{prefix}/{number}")).start()
        threading.Thread(target=send, args=("read", token, "GET", f"{prefix}/0")).start()
        time.sleep(PAUSE_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
