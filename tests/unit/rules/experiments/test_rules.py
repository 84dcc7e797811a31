"""`ends_with`, and the traffic of a rule."""

import pytest

from kvstore.errors import InvalidArgument
from kvstore.rules.experiments import stored
from kvstore.rules.experiments.document import document_of, parse_definition
from kvstore.rules.experiments.experiment import Experiment
from kvstore.rules.experiments.validation import likely_mistakes

STAFF, PRO = {"email": {"ends_with": "@shop.example"}}, {"plan": {"eq": "pro"}}
ROLLOUT = {"enabled": True, "traffic": "10%", "target": [{"traffic": "1%"}, PRO, STAFF | {"traffic": 1}]}
USERS = [f"u{number}" for number in range(500)]


def taking_part(document, **attributes):
    experiment = Experiment("e", stored.read(stored.normalize(document)))
    return {user for user in USERS if experiment.assign(user, attributes).is_exposed}


def test_a_user_has_the_highest_traffic_of_the_rules_that_are_met():
    def share(traffic):
        return taking_part({"enabled": True, "traffic": traffic})

    assert taking_part(ROLLOUT, email="ann@shop.example", plan="pro") == set(USERS)
    assert taking_part(ROLLOUT, email="ann@shop.example.org", plan="pro") == share("10%")
    assert set() < taking_part(ROLLOUT, email=7) == share("1%") < share("10%")


def test_without_a_user_only_a_rule_with_all_the_traffic_decides():
    experiment = Experiment("e", parse_definition(ROLLOUT))
    reasons = [
        experiment.assign(None, each).reason for each in ({"email": "a@shop.example"}, {"plan": "pro"})
    ]
    assert reasons == ["match", "no_user"]


def test_the_traffic_of_rules_is_read_back():
    definition, form = parse_definition(ROLLOUT), stored.normalize(ROLLOUT)
    assert parse_definition(document_of(definition)) == definition == stored.read(form)
    assert stored.normalize(form) == form


def test_an_attribute_may_still_be_called_traffic():
    document = {"variants": {"a": 1}, "target": {"traffic": {"ge": 5}}}
    assert (taking_part(document, traffic=5), taking_part(document, traffic=4)) == (set(USERS), set())


@pytest.mark.parametrize(
    ("target", "field"),
    [
        ([PRO, STAFF | {"traffic": 7}], "target[1].traffic"),
        ([PRO, STAFF | {"traffic": "1%"}], "target[1].traffic"),
        (PRO | {"traffic": None}, "target.traffic"),
        (PRO | {"traffic": True}, "target.traffic"),
        ({"email": {"ends_with": 7}}, "target.email.ends_with"),
        ({"email": {"ends_with": "a", "ge": 7}}, "target.email"),
    ],
)
def test_a_rule_that_cannot_work_is_refused_by_name(target, field):
    with pytest.raises(InvalidArgument) as caught:
        stored.normalize({"variants": {"a": 1, "b": 1}, "hash": "fnv1a-mod100", "target": target})
    assert caught.value.fields["field"] == field


@pytest.mark.parametrize(
    ("conditions", "count"),
    [
        *(({"ge": text}, 1) for text in ("1,200", "1 200", "1e3", "$100", "10%", "1.200,50")),
        *(({"ge": text}, 1) for text in ("31/01/2027", "31.01.2027", "31 Jan 2027", "Jan 31, 2027")),
        *(({"ge": text}, 0) for text in (1200, "01067", "2027-01-31", "12:30", "m")),
        ({"ne": "1,200"}, 1),
        ({"eq": "1.2.3"}, 0),
        *(({"ge": text, "ne": text}, 2) for text in ("2027-31-01", "2027-02-29 10:00", "31-Jan-27")),
        *(({"ge": text}, 1) for text in ("2027\u201301\u201331", "January 31st, 2027")),
        ({"in": ["2028-02-29", "4711-56-78", "12-ABC-34", "\u2019s-Gravenhage", "Delft"]}, 0),
        ({"in": ["\u201ca", "b\u201d"]}, 1),
        *(({"lt": text}, 1) for text in ("2027/01/31", "2027-1-5", "2027-01-5 10:00", "1/31/27")),
        *(({"eq": text}, 0) for text in ("2027.1.5", "2027-01-31 10:00", "\u2019s-Gravenhage")),
        ({"ne": "2027/01/31", "not_in": [7, "31.01.2027", "1.2.2027"]}, 2),
        ({"ne": "\u201cfree\u201d", "in": ["a", "\u2018b\u2019"], "starts_with": "\u201ec\u201c"}, 3),
    ],
)
def test_text_that_looks_like_a_number_or_a_date_is_a_likely_mistake(conditions, count):
    definition = parse_definition({"enabled": True, "target": {"a": conditions}})
    assert len(list(likely_mistakes(definition))) == count


def test_curly_quotes_around_a_forced_user_or_an_attribute_are_a_likely_mistake():
    given = {
        "enabled": True,
        "force": {"on": ["bo", "\u201cann\u201d"]},
        "target": {"\u201cplan\u201d": {"eq": "pro"}},
    }
    forced, attribute = likely_mistakes(parse_definition(given))
    assert "force.on: '\u201cann\u201d' has curly quotes" in forced
    assert "'\u201cplan\u201d' has curly quotes" in attribute


@pytest.mark.parametrize(
    ("given", "written", "sign"),
    [
        ("2027-01-31T10:00:00Z", "2027-01-31", 0),
        ("2027-02-01T01:00+02:00", "2027-01-31", 0),
        ("2027-01-31T23:00-02:00", "2027-01-31", 1),
        ("2027-01-31T09:00:00Z", "2027-01-31 10:00", -1),
        ("2027-01-31T10:00:00.5", "2027-01-31T10:00:00Z", 1),
        ("2027-01-31T09:30-00:30", "2027-01-31T15:30+0530", 0),
        ("2027-01-31", "2027-01-31 00:00", 0),
        ("2027-13-01", "2027-01-31", 1),
    ],
)
def test_a_time_that_comes_as_text_is_ordered_as_a_time(given: str, written: str, sign: int) -> None:
    for operator, is_met in {"lt": sign < 0, "le": sign <= 0, "gt": sign > 0, "ge": sign >= 0}.items():
        flag = {"enabled": True, "target": {"joined": {operator: written}}}
        assert bool(taking_part(flag, joined=given)) == is_met
