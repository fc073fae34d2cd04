"""What templates of prepared queries give for a name, and which are refused."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.query.template import BadTemplate, check, render
from pyconsul_agent.structs.prepared_query import (
    PreparedQuery,
    QueryDatacenterOptions,
    QueryTemplateOptions,
    ServiceQuery,
)


def query(service="${name.full}", regexp="", name="geo-", **options):
    return PreparedQuery(
        name=name,
        template=QueryTemplateOptions(type="name_prefix_match", regexp=regexp),
        service=ServiceQuery(service=service, **options),
    )


@pytest.mark.parametrize(
    ("service", "regexp", "wanted"),
    [
        ("plain", "", "plain"),
        ("${name.full}", "", "geo-db-main"),
        ("${name.prefix}|${name.suffix}", "", "geo-|db-main"),
        ("${ agent.segment }", "", "alpha"),
        ("${match(2)}-${match(1)}", "^geo-(.*?)-([^\\-]+?)$", "main-db"),
        ("${match(0)}", "db", "db"),
        ("${match(0)}${match(1)}", "nowhere", ""),
        ("${match(7)}${match(-1)}", "(d)(b)?", ""),
        ("${match(1)}", r"(\w+)\z", "main"),
        ('${"a"}$${name.full}', "", "a${name.full}"),
    ],
)
def test_expressions_expand_to_name_parts(service, regexp, wanted):
    assert render(query(service, regexp), "geo-db-main", segment="alpha").service.service == wanted


def test_template_expands_all_service_string_fields():
    stored_query = query(
        "x", near="${name.suffix}", tags=("${name.suffix}", "t"), node_meta={"${k}": "${name.suffix}"},
        failover=QueryDatacenterOptions(datacenters=("${name.suffix}",)), only_passing=True,
    )  # fmt: skip
    service = render(stored_query, "geo-a", segment="").service
    assert (service.near, service.tags, service.node_meta) == ("a", ("a", "t"), {"${k}": "a"})
    assert (service.failover.datacenters, service.only_passing) == (("a",), True)
    assert stored_query.service.near == "${name.suffix}"


@pytest.mark.parametrize(("remove", "tags"), [(True, ("a",)), (False, ("a", ""))])
def test_empty_tags_can_be_left_out(remove, tags):
    stored_query = query("x", tags=("a", "${match(1)}"))
    stored_query = replace(stored_query, template=replace(stored_query.template, remove_empty_tags=remove))
    assert render(stored_query, "geo-x", segment="").service.tags == tags


@pytest.mark.parametrize(
    "text", ["${", "${}", "${name.nope}", "${1 + 1}", "${match()}", "${match(1)", '${"a}', "${f(1)}"]
)
def test_expressions_that_cannot_be_evaluated_are_refused(text):
    with pytest.raises(BadTemplate, match=r"Bad format '.*' in Service\.Service: "):
        check(query(text))


@pytest.mark.parametrize(
    "regexp",
    [
        "(", "[", "a**", "a*+", r"(a)\1", "(?=a)", "(?<!a)", "(?P=x)", "(?x)a", r"a\Z", "x" * 4097,
    ],
)  # fmt: skip
def test_invalid_or_oversized_regex_is_rejected(regexp):
    with pytest.raises(BadTemplate, match=r"^Bad Regexp: "):
        check(query("x", regexp))


def test_repeated_group_matches_maximum_length_dns_name():
    name = "geo-" + "ab-" * 83
    assert render(query("${match(1)}", "^geo-([[:alpha:]]+-)*$"), name, segment="").service.service == "ab-"


def test_template_output_is_bounded():
    stored_query = query("x", tags=("${name.full}" * 20,) * 10)
    assert len(render(stored_query, "n" * 1000, segment="").service.tags) == 10
    with pytest.raises(BadTemplate, match=r"the rendered template is too long$"):
        render(stored_query, "n" * 10_000, segment="")


def test_unknown_template_type_is_rejected():
    with pytest.raises(BadTemplate, match=r"^Bad Template\.Type 'other'$"):
        check(PreparedQuery(name="q", template=QueryTemplateOptions(type="other")))


@pytest.mark.gate
@settings(max_examples=100, deadline=None)
@given(st.text(max_size=30), st.text(alphabet="ab()[]{}?*+|\\^$,1z:P<>=", max_size=12), st.text(max_size=20))
def test_arbitrary_template_renders_or_is_rejected(service, regexp, name):
    try:
        render(query(service, regexp), name, segment="")
    except BadTemplate:
        return
