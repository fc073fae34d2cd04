"""Sends one test query to an agent's DNS interface, for diagnosis."""

from __future__ import annotations

from dnslib import RCODE, DNSError, DNSRecord

RESPONSE_TIMEOUT_S = 2.0


def probe_dns(host: str, port: int, name: str) -> str | None:
    """Query the addresses of `name` over UDP, and return the problem, or None on success."""
    try:
        question = DNSRecord.question(name)
        response = DNSRecord.parse(question.send(host, port, timeout=RESPONSE_TIMEOUT_S, ipv6=":" in host))
    except TimeoutError:
        return "no response"
    except DNSError as error:
        return f"an invalid DNS response: {error}"
    except UnicodeError:
        return "a name that is not valid in DNS"
    except OSError as error:
        return (error.strerror or str(error)).lower()
    if response.header.id != question.header.id:
        return "a response to a different query"
    if response.header.rcode:
        return str(RCODE.get(response.header.rcode))
    return None if response.rr else "no records"
