"""What test_fsm_opaque.py shares with other tests."""

from pyconsul_agent.wire.protobuf import bytes_field, number_field

A, B, S1, S2, S3, S4 = (f"00000000-0000-0000-0000-00000000000{digit}" for digit in "ab1234")
EAST = {1: A, 2: "East"}


def proto(fields):
    def field(number, value):
        if isinstance(value, list):
            return b"".join(field(number, element) for element in value)
        if isinstance(value, int):
            return number_field(number, value)
        return bytes_field(number, proto(value) if isinstance(value, dict) else value.encode())

    return b"".join(field(*pair) for pair in sorted(fields.items()))
