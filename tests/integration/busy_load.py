"""Further applications for `machine_load.py`, which print their results in the same form.

busy_load.py run TOKEN DELETED      impatient writers, a consistent reader, and tokens that come and go
busy_load.py fill TOKEN             make the log long
"""

import http.client
import itertools
import json
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

PAUSE_S = 0.2
TIMEOUT_S = 15.0
GIVES_UP_AFTER_S = 1.0
WRITER_COUNT = 3
LOG_ENTRY_COUNT = 8000
TASK_TOKEN = {"ServiceIdentities": [{"ServiceName": "task"}]}


def connect(timeout_s=TIMEOUT_S):
    return http.client.HTTPConnection("127.0.0.1", 8500, timeout=timeout_s)


def send(connection, token, line, body=None, status=200):
    connection.request(*line.split(), None if body is None else json.dumps(body), {"X-Consul-Token": token})
    response = connection.getresponse()
    text = response.read().decode()
    if response.status != status:
        raise OSError(f"{line}: {response.status} {text[:200]}")
    return text


def call(token, line, body=None, status=200):
    with closing(connect()) as connection:
        return send(connection, token, line, body, status)


class ImpatientWriter:
    """Counts up in a key, and checks that no write that it has given up replaces an acknowledged one."""

    def __init__(self, token, number):
        self._token = token
        self._path = f"/v1/kv/impatient/{socket.gethostname()}-{number}"
        self._values = itertools.count()
        self._connection = connect(GIVES_UP_AFTER_S)

    def __call__(self):
        """Return how many writes were given up before one was acknowledged."""
        given_up_count = 0
        while not self._try_write(value := next(self._values)):
            given_up_count += 1
        if given_up_count:
            time.sleep(PAUSE_S)
            if (stored := int(call(self._token, f"GET {self._path}?raw"))) != value:
                raise OSError(f"{stored} replaced the acknowledged {value}")
        return given_up_count

    def _try_write(self, value):
        try:
            send(self._connection, self._token, f"PUT {self._path}", value)
        except TimeoutError:
            self._connection.close()
            return False
        return True


def use_new_token(token):
    created = json.loads(call(token, "PUT /v1/acl/token", TASK_TOKEN))
    call(created["SecretID"], "GET /v1/agent/services")
    call(token, f"DELETE /v1/acl/token/{created['AccessorID']}")


def run(token, deleted_token):
    from machine_load import repeat  # it has this name only on a machine

    actions = [("impatient write", ImpatientWriter(token, number)) for number in range(WRITER_COUNT)]
    actions += [
        ("new token", partial(use_new_token, token)),
        ("deleted token", partial(call, deleted_token, "GET /v1/agent/services", status=403)),
        ("consistent read", partial(call, token, "GET /v1/kv/absent?consistent", status=404)),
    ]
    for kind, action in actions:
        threading.Thread(target=repeat, args=(kind, action)).start()


def fill(token):
    def register(number):
        check = {"Name": "up", "Status": "passing", "Output": str(number)}
        call(token, "PUT /v1/catalog/register", {"Node": "external", "Address": "192.0.2.99", "Check": check})

    with ThreadPoolExecutor(16) as threads:
        list(threads.map(register, range(LOG_ENTRY_COUNT)))


if __name__ == "__main__":
    {"run": run, "fill": fill}[sys.argv[1]](*sys.argv[2:])
