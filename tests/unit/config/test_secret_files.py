"""`KEY_file` gives a secret through a plain file. Neither the secret nor the path appears in an error."""

import base64
import errno
import json
import os
from operator import attrgetter

import pytest

from pyconsul_agent.config.keys import all_keys
from pyconsul_agent.config.secret_files import SECRET_BYTES_MAX, SecretsNeeded, unavailable_secrets
from pyconsul_agent.config.sources import Sources, load
from pyconsul_agent.embed.instance import build_options
from pyconsul_agent.env.real import RealFiles, real_env
from pyconsul_agent.errors import ConfigError
from tests.support.memory_files import MemoryFiles
from tests.unit.config.option_table_support import nest_key

PATH = "/run/hidden-path"
SECRET = "hidden-secret"
KEY = base64.b64encode(b"k" * 32).decode()
URL = "https://example.com/hidden-secret"
TOKENS = (
    "initial_management",
    "default",
    "agent",
    "agent_recovery",
    "replication",
    "dns",
    "config_file_service_registration",
)
SECRETS = {
    "encrypt": KEY,
    **{f"acl.tokens.{name}": SECRET for name in TOKENS},
    "external_checks.token": SECRET,
    "heartbeat.url": URL,
    "backup.s3.secret_access_key": SECRET,
}
AGENT_FILE = nest_key("acl.tokens.agent_file", PATH)


def loaded(*sources, content=SECRET, **arguments):
    """Load one file for each source, which is HCL text or a JSON document. Without `content`, PATH is missing."""
    contents = {}
    for number, source in enumerate(sources):
        if isinstance(source, str):
            contents[f"/etc/{number}.hcl"] = source
        else:
            contents[f"/etc/{number}.json"] = json.dumps(source)
    paths = tuple(contents)
    if content is not None:
        contents[PATH] = content
    return load(Sources(paths=paths, **arguments), MemoryFiles(contents))


def refusal(*sources, **arguments):
    with pytest.raises(ConfigError) as caught:
        loaded(*sources, **arguments)
    assert "hidden-" not in str(caught.value)
    return str(caught.value)


@pytest.mark.parametrize(("key", "secret"), SECRETS.items())
def test_key_is_read_from_its_file(key, secret):
    options = loaded(nest_key(f"{key}_file", PATH), content=f"{secret}\n")
    assert attrgetter(key)(options) == secret
    assert f"{key}_file" in {key.name for key in all_keys()}
    assert "hidden-" not in repr(options.origins)


def test_definitions_and_receivers_read_their_files_in_hcl():
    options = loaded(
        f"""
        service {{ name = "a" token_file = "{PATH}" connect {{ sidecar_service {{ token_file = "{PATH}" }} }} }}
        services = [
          {{ name = "b" }},
          {{ name = "c" Token_File = "{PATH}" check {{ ttl = "1s" token_file = "{PATH}" }} }},
        ]
        check {{ name = "d" ttl = "1s" token_file = "{PATH}" }}
        checks = [{{ name = "e" ttl = "1s" token_file = "{PATH}" }}]
        notifications = [{{ url_file = "{PATH}" }}]
        acl {{ tokens {{ agent_file = "{PATH}" }} }}
        """,
        content=URL,
    )
    assert {service.name: service.token for service in options.services} == {"a": URL, "b": "", "c": URL}
    assert options.services[-1].connect.sidecar_service.token == URL
    assert [check.token for check in options.checks] == [URL, URL]
    assert (options.notifications[0].url, options.acl.tokens.agent) == (URL, URL)


def test_other_keys_and_free_form_maps_name_no_secret_file():
    meta = {"token_file": PATH, "encrypt_file": PATH}
    options = loaded({"node_meta": meta, "service": {"name": "a", "meta": meta}}, content=None)
    assert (options.node_meta, options.services[0].meta, options.origins.secret_files) == (meta, meta, ())
    assert "invalid config key node_name_file" in refusal({"node_name_file": PATH})


def test_secret_has_the_precedence_of_its_source():
    inline = nest_key("acl.tokens.agent", "inline")
    assert loaded(inline, AGENT_FILE).acl.tokens.agent == SECRET
    assert loaded(AGENT_FILE, inline).acl.tokens.agent == "inline"
    assert loaded({"encrypt_file": PATH}, content=KEY, flags={"encrypt": "flag"}).encrypt == "flag"
    assert loaded(content=KEY, flags={"encrypt": "flag"}, fragments=[f'encrypt_file = "{PATH}"']).encrypt == KEY


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("text", ["{}", "{}\n", "{}\r\n", "{}\r", "\n \t{} \r\n\r\n"])
def test_encoding_and_surrounding_white_space_do_not_count(encoding, text):
    assert loaded(AGENT_FILE, content=text.format(SECRET).encode(encoding)).acl.tokens.agent == SECRET


@pytest.mark.parametrize("needed", [SecretsNeeded.ALL, SecretsNeeded.AVAILABLE])
@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b"", "is empty"),
        (b"\xef\xbb\xbf \r\n", "is empty"),
        (b"hidden-1\nhidden-2\n", "has several lines"),
        (b"hidden-1\rhidden-2", "has several lines"),
        (b"hidden-\xe9", "is not UTF-8 or UTF-16 text"),
        (b"\xff\xfeh\0i", "is not UTF-8 or UTF-16 text"),
        (b"hidden-\0", "contains a character that is not printable"),
        (b"x" * (SECRET_BYTES_MAX + 1), "is larger than 4096 bytes"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_unusable_file_is_refused_with_key_and_source(content, problem, needed):
    error = refusal(AGENT_FILE, content=content, secrets_needed=needed)
    assert error.startswith(f"failed to parse /etc/0.json: acl.tokens.agent_file: the file {problem}")


def test_file_of_the_maximum_size_is_read():
    assert loaded(AGENT_FILE, content="x" * 4096).acl.tokens.agent == "x" * 4096


@pytest.mark.parametrize("key", ["encrypt_file", "heartbeat.url_file", "notifications.url_file"])
def test_invalid_secret_is_refused_with_key_and_source(key):
    assert refusal(nest_key(key, PATH)).startswith(f"failed to parse /etc/0.json: {key}: ")


def test_error_names_the_element_of_a_list():
    error = refusal({"services": [{"name": "a"}, {"name": "b", "token_file": PATH}]}, content=None)
    assert error == "failed to parse /etc/0.json: services[1].token_file: the file does not exist"


@pytest.mark.parametrize("path", [SECRET, "./hidden-path", "/hidden-\0", 7, False, [PATH, PATH], {"a": PATH}])
def test_value_must_be_an_absolute_path(path):
    assert refusal({"encrypt_file": path}).endswith("encrypt_file must be the absolute path of a file")


def test_source_cannot_give_a_secret_twice():
    assert "encrypt and encrypt_file are both set" in refusal({"Encrypt": SECRET, "encrypt_file": PATH})
    assert "encrypt_file is set twice" in refusal({"Encrypt_File": PATH, "encrypt_file": PATH})


@pytest.mark.parametrize("unset", ["", None])
def test_empty_key_counts_as_unset(unset):
    assert loaded({"encrypt_file": PATH, "Encrypt": unset}, content=KEY).encrypt == KEY
    options = loaded({"encrypt_file": unset, "encrypt": KEY})
    assert options.encrypt == KEY


@pytest.mark.parametrize("create", [os.mkdir, os.mkfifo])
def test_irregular_file_is_refused_without_blocking(tmp_path, create):
    create(tmp_path / "secret")
    with pytest.raises(ConfigError, match="must be a regular file"):
        load(Sources(fragments=[f'encrypt_file = "{tmp_path}/secret"']), RealFiles())


def test_forbidden_file_is_refused_or_skipped_like_a_missing_one():
    class ForbiddenFiles(MemoryFiles):
        def read(self, path, **_):
            raise PermissionError(errno.EACCES, "Permission denied", path)

    fragments = [f'encrypt_file = "{PATH}"']
    problem = "flags.hcl: encrypt_file: the file cannot be read (permission denied)"
    with pytest.raises(ConfigError) as caught:
        load(Sources(fragments=fragments), ForbiddenFiles())
    assert str(caught.value) == f"failed to parse {problem}"
    options = load(Sources(fragments=fragments, secrets_needed=SecretsNeeded.AVAILABLE), ForbiddenFiles())
    assert unavailable_secrets(options) == [problem]


def test_embedded_agent_reads_secret_files(tmp_path):
    (tmp_path / "key").write_text(KEY)
    assert build_options({"encrypt_file": str(tmp_path / "key")}, real_env()).encrypt == KEY
