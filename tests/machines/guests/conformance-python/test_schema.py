"""Routes enforce the schemas that they publish."""

import unittest
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from typing import Any, Literal, TypedDict

from lockstep import Context, Machine, Rejection, dispatch
from lockstep.testing import Failure, Service


@dataclass
class Profile:
    name: str
    friends: "list[Profile]" = field(default_factory=list)


@dataclass
class User(Profile):
    password: str = "private"


class Badge(TypedDict):
    name: str


@dataclass
class Booking:
    seats: int

    def __post_init__(self) -> None:
        if self.seats == 13:
            raise Rejection("unlucky")
        assert self.seats > 0
        _ = [0, 1, 2][self.seats]


def reply(annotation: object, value: object) -> Any:
    """Returns what a client gets from a route, which must be the same if the route is `async`."""

    def now(_: Context) -> object:
        return value

    async def later(_: Context) -> object:
        return value

    now.__annotations__["return"] = later.__annotations__["return"] = annotation
    service = Service(Machine(apply=dispatch(now=now, later=later)))
    result = service.call({"later": {}})
    assert result == service.call({"now": {}})
    return result


class SchemaTest(unittest.TestCase):
    def test_reply_loses_its_undeclared_fields(self) -> None:
        ann = {"name": "ann", "friends": []}
        cases: list[tuple[object, object, object]] = [
            (Profile, User("bob", [User("ann")]), {"name": "bob", "friends": [ann]}),
            (Profile | None, {"name": "ann", "password": "private"}, {"name": "ann"}),
            (dict[str, tuple[Badge, int]], {"k": (User("ann"), 1)}, {"k": [{"name": "ann"}, 1]}),
            (list[Badge | Profile], [User("ann")], [ann]),
            (Profile | User, User("ann"), ann | {"password": "private"}),
        ]
        for annotation, value, expected in cases:
            self.assertEqual(reply(annotation, value), expected)

    def test_reply_may_have_any_type_with_the_right_json(self) -> None:
        cases: list[tuple[object, object]] = [(Decimal, "1.50"), (float, 1), (int, 2.0), (None, None), (set, [1])]
        for annotation, value in cases:
            self.assertEqual(reply(annotation, value), value)

    def test_reply_that_does_not_fit_fails_the_call(self) -> None:
        cases: list[tuple[object, object, str]] = [
            (int, True, "reply must be of type integer"),
            (None, 1, "reply must be of type null"),
            (Profile, {}, "reply.name is missing"),
            (Profile, None, "reply must be of type object"),
            (list[Badge], [{"name": 1}], "reply[0].name must be of type string"),
            (tuple[int, int], [1], "reply must have 2 items"),
            (Literal[1, "a"], True, 'reply must be one of [1, "a"]'),
            (datetime, "2030-01-31T12:00:00", "reply must have the form of"),
            (int | str, [], "reply fits none of its types"),
        ]
        for annotation, value, problem in cases:
            with self.subTest(problem), self.assertRaises(Failure) as caught:
                reply(annotation, value)
            self.assertEqual(caught.exception.code, "trapped")
            self.assertIn(problem, caught.exception.detail)

    def test_any_exception_of_a_validator_rejects_the_request(self) -> None:
        def book(_: Context, booking: Booking) -> int:
            return booking.seats

        service = Service(Machine(apply=dispatch(book=book)))
        invalid = "invalid request: book.booking is invalid: "
        cases = {0: invalid + "AssertionError", 3: invalid + "list index out of range", 13: "unlucky"}
        for seats, detail in cases.items():
            with self.assertRaises(Failure) as caught:
                service.call({"book": {"booking": {"seats": seats}}})
            self.assertEqual((caught.exception.code, caught.exception.detail), ("rejected", detail))
