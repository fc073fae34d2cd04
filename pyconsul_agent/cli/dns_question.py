"""Sends one test query to an agent's DNS interface, for diagnosis."""

from __future__ import annotations

from dnslib import RCODE, DNSError, DNSRecord

ANSWER_S = 2.0


def trouble_with(host: str, port: int, name: str) -> str:
    """Ask for the addresses of `name` by UDP: "" or what is wrong."""
    try:
        question = DNSRecord.question(name)
        answer = DNSRecord.parse(question.send(host, port, timeout=ANSWER_S, ipv6=":" in host))
    except TimeoutError:
        return "no answer"
    except DNSError as error:
        return f"an answer that is no DNS: {error}"
    except UnicodeError:
        return "a name that DNS cannot carry"
    except OSError as error:
        return (error.strerror or str(error)).lower()
    if answer.header.id != question.header.id:
        return "an answer to another question"
    if answer.header.rcode:
        return str(RCODE.get(answer.header.rcode))
    return "" if answer.rr else "no records"
