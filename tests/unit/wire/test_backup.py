"""The encryption of backups."""

import os

import pytest

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.wire.backup import BLOCK_BYTES, decode_keys, decrypted, encode_keys, encrypted

KEY, OTHER = bytes(range(32)), bytes(32)


@pytest.mark.parametrize("size", [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, 2 * BLOCK_BYTES + 1])
def test_any_key_of_the_file_opens_its_backup(size):
    data = os.urandom(size)
    backup = b"".join(encrypted([data[:7], data[7:]], KEY, os.urandom))
    assert b"".join(decrypted([backup[:5], backup[5:]], decode_keys(encode_keys([OTHER, KEY])))) == data
    assert size < 16 or data[:16] not in backup


def test_no_block_can_be_dropped_moved_changed_or_taken_from_another_backup():
    head, first, second, last = encrypted([bytes(2 * BLOCK_BYTES)], KEY, os.urandom)
    foreign = list(encrypted([bytes(2 * BLOCK_BYTES)], KEY, os.urandom))[1]
    for pieces in (
        [head[:-1]],
        [head],
        [head, first, second],
        [head, first, last],
        [head, second, first, last],
        [head, foreign, second, last],
        [head, first[::-1], second, last],
        [head, first, second, last, b"x"],
    ):
        with pytest.raises(DecodeError, match="cut short or damaged"):
            list(decrypted(pieces, [KEY]))


@pytest.mark.parametrize("data", [b"", b"not base64", b"YWJj\n", b"\xff", encode_keys([KEY])[:-5]])
def test_a_damaged_key_file_is_refused(data):
    with pytest.raises(DecodeError, match="key file is damaged"):
        decode_keys(data)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_a_key_file_may_be_saved_as_on_windows(encoding):
    assert decode_keys(encode_keys([KEY, OTHER]).decode().replace("\n", "\r\n").encode(encoding)) == [KEY, OTHER]
