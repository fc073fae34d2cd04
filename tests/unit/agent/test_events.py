"""User events: kept if their filters say so, and filters of strangers cost little."""

from pyconsul_agent.agent.events import Event, Events, filter_problem
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.member import UserEvent


def ingested_names(**parts):
    service = NodeService(id="web-1", service="web", tags=("v1", "blue"))
    events = Events("node1", lambda: {service.id: service})
    event = Event(id="1b5b2a4e-0000-4000-8000-000000000001", name="deploy", **parts)
    events.ingest(UserEvent(lamport_time=7, name="consul:event", payload=event.encode(), coalesce=False))
    return [stored.name for stored in events.list()]


def test_event_is_stored_only_by_matching_agents():
    assert ingested_names() == ["deploy"]
    assert ingested_names(node_filter="^node[0-9]$") == ["deploy"]
    assert ingested_names(node_filter="^other") == []
    assert ingested_names(service_filter="^web") == ["deploy"]
    assert ingested_names(service_filter="^db") == []
    assert ingested_names(service_filter="^web", tag_filter="blue") == ["deploy"]
    assert ingested_names(service_filter="^web", tag_filter="green") == []


def test_invalid_or_oversized_filters_match_nothing():
    for pattern in ("[", "(" * 200, "a{1000}" * 5):
        assert filter_problem(Event(id="", name="x", node_filter=pattern)).startswith("Invalid node filter: ")
        assert ingested_names(node_filter=pattern) == []


def test_remote_exec_event_is_dispatched_but_not_stored():
    service = Events("node1", dict)
    event = Event(id="", name="_rexec")
    ingested = service.ingest(UserEvent(lamport_time=1, name="x", payload=event.encode(), coalesce=False))
    assert ingested is not None and ingested.name == "_rexec"
    assert service.list() == []
    other_node_event = Event(id="", name="_rexec", node_filter="^node2$")
    assert (
        service.ingest(UserEvent(lamport_time=2, name="x", payload=other_node_event.encode(), coalesce=False)) is None
    )
