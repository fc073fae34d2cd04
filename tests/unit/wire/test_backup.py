"""The encryption of backups."""

import base64
import hashlib
import os

import pytest

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.wire.backup import (
    BLOCK_BYTES,
    decode_keys,
    decrypt_backup,
    encode_keys,
    encrypt_archive,
    public_key_of,
)

KEY, OTHER = bytes(range(32)), bytes(32)
FORMAT_1 = base64.b64decode(
    "cHljb25zdWwgYmFja3VwIDEKYw3NKWbEM2adcqbskflseuDnIWR7SrIO/910D5CsukRxTjEbJDeqyIUP7fXmcksjZPITSITFIYwnlrpTvxjRC0Pv"
)


def make_backup(*archive):
    return list(encrypt_archive(archive, [public_key_of(KEY)], os.urandom(32), os.urandom))


@pytest.mark.parametrize("size", [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, 2 * BLOCK_BYTES + 1])
def test_any_key_in_file_decrypts_its_backup(size):
    data = os.urandom(size)
    backup = b"".join(make_backup(data[:7], data[7:]))
    assert b"".join(decrypt_backup([backup[:5], backup[5:]], decode_keys(encode_keys([OTHER, KEY])))) == data
    assert size < 16 or data[:16] not in backup


def test_format_1_backup_decrypts_with_same_key():
    assert b"".join(decrypt_backup([FORMAT_1], [OTHER, KEY])) == b"saved by 0.3.0"


def test_public_key_cannot_decrypt():
    with pytest.raises(DecodeError, match="another key"):
        list(decrypt_backup(make_backup(b"secret"), [public_key_of(KEY)]))


def test_newer_backup_format_raises_decode_error():
    with pytest.raises(DecodeError, match="a later release"):
        list(decrypt_backup([b"pyconsul backup 4\n", bytes(200)], [KEY]))


def test_block_tampering_is_detected_despite_valid_checksum():
    head, first, second, last, _ = make_backup(bytes(2 * BLOCK_BYTES))
    foreign = make_backup(bytes(2 * BLOCK_BYTES))[1]
    for chunks in (
        [head[:-1]],
        [head],
        [head[:-1], bytes([head[-1] ^ 1]), first, second, last],
        [head, first, second],
        [head, first, last],
        [head, second, first, last],
        [head, foreign, second, last],
        [head, first[::-1], second, last],
        [head, first, second, last, b"x"],
    ):
        with pytest.raises(DecodeError, match="truncated or damaged"):
            list(decrypt_backup([*chunks, hashlib.sha256(b"".join(chunks)).digest()], [KEY]))


def test_truncated_backup_is_rejected():
    backup = b"".join(make_backup(b"archive"))
    for size in range(len(backup)):
        with pytest.raises(DecodeError, match="truncated or damaged"):
            list(decrypt_backup([backup[:size]], [KEY]))


@pytest.mark.parametrize("data", [b"", b"not base64", b"YWJj\n", b"\xff", encode_keys([KEY])[:-5]])
def test_damaged_key_file_is_rejected(data):
    with pytest.raises(DecodeError, match="key file is damaged"):
        decode_keys(data)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_windows_encoded_key_file_is_accepted(encoding):
    assert decode_keys(encode_keys([KEY, OTHER]).decode().replace("\n", "\r\n").encode(encoding)) == [KEY, OTHER]


def test_each_of_several_keys_opens_a_backup_and_every_changed_byte_is_noticed():
    keys = [bytes([number]) * 32 for number in range(1, 4)]
    data = b"".join(encrypt_archive([b"state"], list(map(public_key_of, keys)), os.urandom(32), os.urandom))
    assert [b"".join(decrypt_backup([data], [OTHER, key])) for key in keys] == [b"state"] * 3
    with pytest.raises(DecodeError, match="another key"):
        list(decrypt_backup([data], [OTHER]))
    for position in range(len(data)):
        changed = data[:position] + bytes([data[position] ^ 1]) + data[position + 1 :]
        for damaged in (changed, data[:position]):
            with pytest.raises(DecodeError):
                list(decrypt_backup([damaged], keys[1:2]))
