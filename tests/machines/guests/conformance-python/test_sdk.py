"""Properties of the JSON helpers, and what the scenarios cannot show of the test host."""

import collections
import dataclasses
import datetime
import enum
import http
import math
import subprocess
import sys
import unittest
from collections.abc import Iterator

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from lockstep import Context, Machine, dispatch
from lockstep.testing import Failure, Service
from machine import machine

settings.register_profile("sdk", database=None, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("sdk")


class Color(enum.Enum):
    RED = 1


@dataclasses.dataclass
class Box:
    item: object


TEXT = st.text(st.sampled_from('a1"\\\0\né🦀\ufeff\ud800'))
FINITE = st.floats(allow_nan=False, allow_infinity=False)
SUPPORTED = st.recursive(
    st.none() | st.booleans() | st.integers() | FINITE | TEXT | st.sampled_from(http.HTTPStatus),
    lambda part: (
        st.lists(part) | st.dictionaries(TEXT, part) | st.dictionaries(TEXT, part).map(collections.OrderedDict)
    ),
    max_leaves=8,
)
OTHERS: list[st.SearchStrategy[object]] = [
    st.sampled_from([math.nan, math.inf, "\ud800\udc00", Color.RED, Box, Box((1,)), range(1), collections.deque()]),
    st.tuples(SUPPORTED),
    st.dictionaries(st.none() | st.booleans() | st.integers() | FINITE, SUPPORTED, min_size=1, max_size=2),
    st.sets(st.integers()) | st.binary() | st.decimals() | st.fractions() | st.complex_numbers(),
    st.datetimes() | st.dates() | st.timedeltas() | st.uuids(),
]


def round_trip(value: object) -> object:
    results = []

    def migrate(context: Context) -> None:
        context.put_json("k", value)
        results.append(context.get_json("k"))

    Service(Machine(migrate=migrate))
    return results[0]


def reply(value: object) -> object:
    return Service(Machine(apply=dispatch(get=lambda _: value))).call({"get": {}})


class Values(unittest.TestCase):
    @given(SUPPORTED)
    def test_supported_value_comes_back_equal(self, value: object) -> None:
        self.assertEqual(round_trip(value), value)
        self.assertEqual(round_trip(Box(value)), {"item": value})

    @given(SUPPORTED, st.one_of(OTHERS))
    def test_any_other_value_fails_with_its_path(self, good: object, bad: object) -> None:
        with self.assertRaisesRegex(Failure, r"trapped: .*value\.items\[1\]"):
            round_trip({"good": good, "items": [good, bad]})

    def test_attribute_that_is_no_field_fails_with_its_path(self) -> None:
        box = Box(1)
        vars(box)["note"] = "paid"
        with self.assertRaisesRegex(Failure, r"value\[0\]\.note is not a field"):
            round_trip([box])
        self.assertEqual(reply(box), {"item": 1})

    def test_reply_may_convert_a_value_but_not_lose_it(self) -> None:
        self.assertEqual(reply({1: (2, 3), "a": 4}), {"1": [2, 3], "a": 4})
        with self.assertRaisesRegex(Failure, r"reply\.a has two keys"):
            reply({"a": {1: 1, "1": 2}})

    def test_binary_key_does_not_become_another_key(self) -> None:
        def migrate(context: Context) -> None:
            context.put(b"\xff", "1e999")
            [(key, value)] = context.prefix_json("")
            self.assertEqual(value, math.inf)
            context.delete(key)

        with self.assertRaisesRegex(Failure, "surrogate"):
            Service(Machine(migrate=migrate))


class Host(unittest.IsolatedAsyncioTestCase):
    async def test_clock_keeps_fractions_and_never_goes_back(self) -> None:
        async def now(_: Context) -> str:
            return datetime.datetime.now().isoformat()

        service = Service(Machine(query=dispatch(now=now)))
        for _ in range(10):
            service.advance(0.1)
        self.assertRaises(ValueError, service.advance, -1)
        self.assertEqual(service.query({"now": {}}), "2030-01-01T00:00:00.001000")

    def test_generator_is_no_handler(self) -> None:
        def migrate(_: Context) -> Iterator[None]:
            yield

        with self.assertRaisesRegex(Failure, "would never run"):
            Service(Machine(migrate=migrate))  # type: ignore[arg-type]

    def test_clock_reaches_code_that_was_imported_first(self) -> None:
        program = """
from dataclasses import dataclass, field
from datetime import datetime
from time import time
from lockstep import Machine

@dataclass
class Stamp:
    seconds: float = field(default_factory=time)
    moment: datetime = field(default_factory=datetime.now)

machine = Machine(query=lambda *_: str([time(), Stamp().seconds, Stamp().moment.timestamp()]))
from lockstep.testing import Service
print(set(Service(machine).query(None)))
"""
        self.assertEqual(subprocess.check_output([sys.executable, "-c", program], text=True), "{1893456000.0}\n")

    def test_new_code_gets_an_unhandled_answer_at_once(self) -> None:
        service = Service(Machine(apply=machine.apply), ["payments"])
        service.call({"run": {"ops": ["ordered k json", "ordered k b"]}})
        self.assertRaisesRegex(ValueError, "message 2 is not ready", service.answer, 2)
        self.assertRaisesRegex(ValueError, "status", service.answer, 1, 0)
        self.assertRaisesRegex(Failure, "no on_answer handler", service.answer, 1, json={"text": "kept"})
        service.upgrade(machine)
        service.advance(1)
        self.assertEqual(service.events[-1], ("text", b"kept"))

    def test_bad_deadline_or_id_names_its_cause(self) -> None:
        late = Machine(migrate=lambda context: context.log(context.send("mail", deadline_ms=float("nan"))))
        self.assertRaisesRegex(Failure, "deadline_ms is NaN", Service, late, ["mail"])
        unknown = Machine(migrate=lambda context: context.cancel_message(-1))
        self.assertRaisesRegex(Failure, "-1 is not the id of a message", Service, unknown)

    def test_request_can_run_between_the_keys_of_a_backfill(self) -> None:
        service = Service(machine)
        service.call({"run": {"ops": ["fill k 2", "backfill mark k"]}})
        service.step_backfill("mark")
        self.assertEqual(service.call({"run": {"ops": ["get k0", "get k1", "put k1 new"]}}), ["!", ""])
        service.advance(1)
        self.assertEqual((service.store[b"k1"], service.backfills()), (b"new!", []))
