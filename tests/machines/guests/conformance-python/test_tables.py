"""The types of tables, their evolution, and pages in replies."""

import copy
import enum
import math
import re
import unittest
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time
from decimal import Decimal
from typing import Annotated, Any, Literal, NotRequired, TypedDict
from uuid import UUID, uuid4

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from test_types import VALUES, Account, Tree

from lockstep import (
    Bounds,
    Context,
    Default,
    Machine,
    MaxLength,
    Rejection,
    Table,
    TablePage,
    dispatch,
    each,
    from_json,
    to_json,
    words,
)
from lockstep.testing import Failure, Service
from ordinary import Line, State

FUZZ = settings(database=None, deadline=None, suppress_health_check=[HealthCheck.too_slow], max_examples=100)
NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)
FIRST, SECOND = UUID(int=1), UUID(int=2)


class Size(enum.IntEnum):
    SMALL = 1


@dataclass(frozen=True)
class Payment:
    id: UUID
    day: date
    at: datetime
    total: Decimal
    state: State = State.OPEN
    place: tuple[int, str] = (0, "")
    tags: list[State] = field(default_factory=list)


class Note(TypedDict):
    id: int
    text: str
    secret: NotRequired[str]


@dataclass
class Title:
    text: str


class Due(TypedDict):
    text: date


class Titles(TypedDict):
    page: TablePage[Title]


@dataclass
class Stamped:
    at: datetime
    page: TablePage[Payment]


type Nested = int | list[Nested]

payments = Table("pay/", Payment, key=["day", "id"], indexes={"at": ["state", "at"], "tag": [each("tags")]})
notes = Table("note/", Note, key=["id"], indexes={"text": [words("text", "secret")]})
PAID = Payment(FIRST, date(2030, 1, 1), NOON, Decimal("1.50"), State.PAID, (1, "a"), [State.OPEN])
OPEN = Payment(SECOND, date(2030, 1, 2), NOON, Decimal(2))


def run[T](table: Table[Any], work: Callable[[Context], T], service: Service | None = None) -> T:
    """Runs a function in the migration of a machine with a table."""
    results = []
    machine = Machine(migrate=lambda context: results.append(work(context)), tables={"table": table})
    if service is None:
        Service(machine)
    else:
        service.upgrade(machine)
    return results[0]


def table_of(annotation: object) -> Table[Any]:
    make: Any = TypedDict
    return Table("r/", make("Record", {"id": int, "item": annotation}), key=["id"])


def round_trip(annotation: object, value: object) -> list[object]:
    """Returns a field as `get`, `find` and `select` see it after `put`, and as `get` does after a patch."""
    table = table_of(annotation)

    def work(context: Context) -> list[object]:
        table.put(context, {"id": 1, "item": value})
        records = [table.get(context, 1), *table.find(context).items, *table.find(context, select=["item"]).items]
        table.patch(context, 1, set={"item": value})
        return [record and record["item"] for record in [*records, table.get(context, 1)]]

    return run(table, work)


def fill(context: Context) -> None:
    notes.put(context, {"id": 1, "text": '"}é', "secret": "s"})
    notes.put(context, {"id": 2, "text": "b"})
    payments.put(context, PAID)
    payments.put(context, OPEN)


def serve(handler: Callable[[Context], object], annotation: object = Any) -> Service:
    def route(context: Context) -> object:
        return handler(context)

    route.__annotations__["return"] = annotation
    return Service(Machine(apply=dispatch(f=route), migrate=fill, tables={"notes": notes, "payments": payments}))


def reply(handler: Callable[[Context], object], annotation: object = Any) -> Any:
    return serve(handler, annotation).call({"f": {}})


TEXT = st.text(st.sampled_from('a1"\\\t é🦀\ud800'), max_size=4)
SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | TEXT
ODD = st.sampled_from([Size.SMALL, State.OPEN, Decimal(1), NOON, FIRST, Title("a"), b"", 1 << 200])
ANYTHING = st.recursive(
    SCALARS | ODD,
    lambda part: (
        st.lists(part, max_size=2)
        | st.tuples(part, part)
        | st.dictionaries(st.sampled_from(["price", "text", "1", 1, True]), part, max_size=2)
    ),
    max_leaves=4,
)
ANNOTATIONS: list[object] = [
    *(str, int, float, bool, Any, Size, State, Decimal, datetime, Title, Line, Nested, Literal[1, "a"]),
    *(list[int], list[Any], list[Decimal | None], tuple[Any, Any], dict[str, float], dict[str, Any], dict[int, Any]),
    *(str | UUID, Title | Line | None, int | list[str] | None),
]


def with_lists(value: object) -> object:
    return [with_lists(item) for item in value] if isinstance(value, list | tuple) else value


class Types(unittest.TestCase):
    @FUZZ
    @given(st.data())
    def test_declared_value_comes_back_equal(self, data: st.DataObject) -> None:
        annotation = data.draw(st.sampled_from(list(VALUES)))
        value = data.draw(VALUES[annotation])
        self.assertEqual(round_trip(annotation, value), [value] * 4)

    @settings(FUZZ, max_examples=400)
    @given(st.sampled_from(ANNOTATIONS), ANYTHING)
    def test_table_keeps_the_values_that_put_json_keeps(self, annotation: object, value: object) -> None:
        try:
            expected: object = from_json(to_json(value, type=annotation), type=annotation)
        except TypeError, ValueError:
            expected = ...
        try:
            results = round_trip(annotation, value)
        except Failure as failure:
            self.assertEqual((failure.code, expected), ("trapped", ...))
            return
        if expected is ...:
            # A table also takes a tuple for a list.
            self.assertNotIn(annotation, (Any, dict[str, Any]))
            self.assertEqual(with_lists(results), [with_lists(value)] * 4)
        else:
            self.assertEqual(repr(results), repr([expected] * 4))

    def test_unusual_values_fit(self) -> None:
        cases: list[tuple[object, object, object]] = [
            (int, -(1 << 200), -(1 << 200)),
            (float, 1e300, 1e300),
            (Decimal, Size.SMALL, Decimal(1)),
            (Sequence[str], ("a", "\ud800"), ["a", "\ud800"]),
            (Account, Account(1), Account(1)),
            (Tree[time], Tree(time(1), [Tree(time(2))]), Tree(time(1), [Tree(time(2))])),
        ]
        for annotation, value, expected in cases:
            self.assertEqual(round_trip(annotation, value), [expected] * 4)

    def test_bad_value_fails_with_its_path(self) -> None:
        overdrawn = Account(1)
        overdrawn.balance = -1
        cases: list[tuple[object, object, str]] = [
            (int, True, " must be an integer"),
            (Literal[1], True, " must be an integer"),
            (list[float], [math.nan], "[0] is nan"),
            (dict[str, int], {1: 1}, " is {1: 1}, but would come back"),
            (list[Any], [{"a": (1,)}], "[0].a is (1,), but would come back"),
            (str, Decimal(1), " has the type Decimal"),
            (list[Line], [{"price": "1"}], "[0].price must be of type Decimal"),
            (datetime, datetime(2030, 1, 1), " is 2030-01-01T00:00:00, but needs an offset"),
            (datetime | int, datetime(2030, 1, 1), " is 2030-01-01T00:00:00, but needs an offset"),
            (Title, {"text": "a"}, " must be of type Title"),
            (Account, overdrawn, " is invalid: overdrawn"),
            (Annotated[str, MaxLength(1)], "ab", " must have at most 1 characters"),
            (Annotated[int | None, Bounds(minimum=0)], -1, " must be at least 0"),
        ]
        for annotation, value, problem in cases:
            with self.subTest(problem), self.assertRaisesRegex(Failure, "trapped: .*record.item" + re.escape(problem)):
                round_trip(annotation, value)

    def test_type_that_nothing_checks_fails_the_build(self) -> None:
        cases: dict[object, str] = {
            bytes: "Record.item: bytes has no JSON form",
            Annotated[int, range(3)]: "nothing would enforce",
            Annotated[str, Bounds(minimum=0)]: "Bounds needs an int",
            dict[Annotated[str, MaxLength(1)], int]: "constraint on the keys",
            Annotated[Decimal, Default("1")]: "the default of Record.item must be of type Decimal",
        }
        for annotation, problem in cases.items():
            self.assertRaisesRegex(TypeError, problem, table_of, annotation)
        self.assertRaisesRegex(TypeError, "need a TypedDict or a dataclass", Table, "r/", dict, key=["id"])
        self.assertRaisesRegex(TypeError, "is a list", Table, "r/", Note, key="id")
        self.assertRaisesRegex(TypeError, "are a list", Table, "r/", Note, key=["id"], indexes={"text": "text"})

    def test_patch_cannot_bypass_a_validator(self) -> None:
        accounts = Table("r/", Account, key=["balance"])
        self.assertRaisesRegex(Failure, "__post_init__", run, accounts, lambda context: accounts.patch(context, 1))

    def test_bounds_apply_to_requests_replies_and_additions(self) -> None:
        stock = table_of(Annotated[int, Bounds(minimum=0)])

        def take(context: Context, count: Annotated[int, Bounds(minimum=1)]) -> Annotated[int, Bounds(maximum=1)]:
            stock.put(context, {"id": 1, "item": 2})
            stock.patch(context, 1, add={"item": -count})
            return count

        service = Service(Machine(apply=dispatch(take=take), tables={"stock": stock}))
        self.assertEqual(service.describe()["calls"]["take"]["reply"]["maximum"], 1)
        self.assertEqual(service.call({"take": {"count": 1}}), 1)
        problems = {0: "rejected: .*count must be at least 1", 2: "trapped: .*at most 1", 3: "rejected: .*at least 0"}
        for count, problem in problems.items():
            self.assertRaisesRegex(Failure, problem, service.call, {"take": {"count": count}})


class Operations(unittest.TestCase):
    def test_converted_types_work_in_keys_patches_and_searches(self) -> None:
        def work(context: Context) -> None:
            self.assertEqual(payments.get(context, (PAID.day, FIRST)), PAID)
            self.assertEqual(payments.find(context, equal=[OPEN.day]).items, [OPEN])
            self.assertEqual(payments.find(context, "at", equal=(State.PAID,), gte=NOON).items, [PAID])
            self.assertEqual(payments.find(context, "tag", equal=[State.OPEN], select=["id"]).items, [{"id": FIRST}])
            conditions = {"total": Decimal("1.50"), "id": {"in": (FIRST,)}, "place": {"has": "a"}}
            self.assertEqual(payments.count(context, where=conditions), 1)

            payments.patch(context, (PAID.day, FIRST), set={"place": (2, "b"), "total": Decimal(3)}, unset=["state"])
            [changed] = payments.find(context, limit=1).items
            self.assertEqual((changed.place, changed.total, changed.state), ((2, "b"), Decimal(3), State.OPEN))
            self.assertEqual([payments.delete(context, (OPEN.day, SECOND)) for _ in range(2)], [True, False])

        self.assertIsNone(reply(work))

    def test_bad_argument_fails_the_call(self) -> None:
        cases: dict[str, Callable[[Context], object]] = {
            "the key field id must be an integer": lambda context: notes.get(context, True),
            "add needs a field of integers": lambda context: notes.patch(context, 1, add={"text": 1}),
            "sorts as text": lambda context: payments.find(context, where={"total": {"lt": Decimal(9)}}),
            r"search\.where\.id is nan": lambda context: notes.find(context, where={"id": math.nan}),
            "no field": lambda context: notes.patch(context, 1, set={"other": 1}),
            "declares no table": lambda context: table_of(int).get(context, 1),
        }
        for problem, handler in cases.items():
            self.assertRaisesRegex(Failure, f"trapped: .*{problem}", reply, handler)

    def test_handler_cannot_catch_a_refusal(self) -> None:
        def insert(context: Context) -> None:
            try:
                notes.insert(context, {"id": 1, "text": ""})
            except Rejection:
                context.log("caught")

        self.assertRaisesRegex(Failure, "rejected: the table notes already has", reply, insert)

    def test_loop_sees_the_writes_of_a_table(self) -> None:
        def visit(context: Context) -> list[str]:
            keys = []
            for key, _ in context.prefix_json("note/"):
                keys.append(key)
                notes.delete(context, 2)
            return keys

        self.assertEqual(reply(visit), ["note/1"])

    def test_upgrade_fills_in_defaults_and_hides_fields(self) -> None:
        @dataclass
        class Wider:
            id: int = 0
            state: State = State.PAID
            tags: list[str] = field(default_factory=list)
            price: Annotated[Decimal, Default(Decimal(1))] = field(default_factory=Decimal)

        service = serve(fill)
        wider = Table("note/", Wider, key=["id"], indexes={"state": ["state"]})
        service.upgrade(Machine(tables={"table": wider}))
        page = run(wider, lambda context: wider.find(context, "state", equal=[State.PAID]), service)
        self.assertEqual(page.items, [Wider(1, price=Decimal(1)), Wider(2, price=Decimal(1))])

        run(wider, lambda context: wider.patch(context, 1, set={"state": State.OPEN}), service)
        service.upgrade(Machine(tables={"table": notes}))
        old = run(notes, lambda context: notes.find(context, "text", equal=["S"]).items, service)
        self.assertEqual(old, [{"id": 1, "text": '"}é', "secret": "s"}])

    def test_factory_with_varying_values_is_no_default(self) -> None:
        tagged: type = make_dataclass("Tagged", [("id", int), ("tag", UUID, field(default_factory=uuid4))])
        with self.assertRaisesRegex(Failure, "tag is missing"):
            run(Table("note/", tagged, key=["id"]), lambda _: None, serve(fill))


NOTES = {"items": [{"id": 1, "text": '"}é', "secret": "s"}, {"id": 2, "text": "b"}], "cursor": None}
TITLES = {"items": [{"text": '"}é'}, {"text": "b"}], "cursor": None}


class Pages(unittest.TestCase):
    def test_page_is_passed_on_unread_in_any_position(self) -> None:
        pages: list[TablePage[Any]] = []

        def find(context: Context) -> TablePage[Note]:
            pages.append(notes.find(context))
            return pages[-1]

        cases: list[tuple[Callable[[Context], object], object, object]] = [
            (find, Any, NOTES),
            (find, TablePage[Title], TITLES),
            (find, TablePage[Title] | None, TITLES),
            (lambda context: {"page": find(context), "other": 1}, Titles, {"page": TITLES}),
            (lambda context: Tree(find(context)), Tree[TablePage[Title]], {"item": TITLES, "children": []}),
            (lambda context: (find(context), [find(context)]), Any, [NOTES, [NOTES]]),
            (lambda context: {1: find(context), "a": "\ud800"}, Any, {"1": NOTES, "a": "\ud800"}),
        ]
        for handler, annotation, expected in cases:
            self.assertEqual(reply(handler, annotation), expected)

        def announce(context: Context) -> None:
            context.emit_json("notes", [find(context)])
            context.send("mail", json={"page": find(context)})

        service = serve(announce)
        service.destinations.add("mail")
        service.call({"f": {}})
        self.assertEqual(from_json(service.events[0].payload), [NOTES])
        self.assertEqual(service.messages()[0].json(), {"page": NOTES})
        self.assertEqual([page for page in pages if "items" in vars(page)], [])

    def test_cursor_needs_no_items(self) -> None:
        first = run(notes, lambda context: notes.find(context, limit=1), serve(fill))
        second = run(notes, lambda context: notes.find(context, cursor=first.cursor), serve(fill))
        self.assertNotIn("items", vars(first))
        self.assertEqual(copy.deepcopy(second), TablePage([{"id": 2, "text": "b"}], None))

    def test_reply_has_the_changes_to_the_items(self) -> None:
        def change(context: Context) -> TablePage[Note]:
            page = notes.find(context)
            page.items.pop()["text"] = "dropped"
            page.items[0]["text"] = "changed"
            return page

        self.assertEqual(reply(change, TablePage[Title]), {"items": [{"text": "changed"}], "cursor": None})

    def test_page_can_be_stored(self) -> None:
        def store(context: Context) -> bool:
            context.put_json("page", payments.find(context), type=TablePage[Payment])
            context.put_json("notes", notes.find(context))
            stored = context.get_json("page", type=TablePage[Payment]), context.get_json("notes")
            return stored == (TablePage([PAID, OPEN], None), NOTES)

        self.assertTrue(reply(store))

    def test_page_that_does_not_fit_fails_with_its_path(self) -> None:
        self.assertRaisesRegex(Failure, r"reply\.items\[0\]\.price is missing", reply, notes.find, TablePage[Line])

    def test_formats_are_checked_around_a_page_that_stays_unread(self) -> None:
        def stamp(at: object) -> Any:
            return reply(lambda context: {"at": at, "page": payments.find(context)}, Stamped)

        # The SDK's own check would refuse this text, so it has not seen the page.
        texts = reply(lambda context: {"at": NOON, "page": notes.find(context)}, dict[str, datetime | TablePage[Due]])
        self.assertEqual(texts["page"], TITLES)
        self.assertEqual(stamp(NOON)["page"]["items"][0]["total"], "1.50")
        self.assertRaisesRegex(Failure, r"reply\.at must have the form of", stamp, "noon")

    def test_description_has_the_schema_of_a_page(self) -> None:
        schema = serve(notes.find, TablePage[Title]).describe()["$defs"]["TablePage"]
        self.assertEqual(schema["required"], ["items", "cursor"])
        self.assertEqual(schema["properties"]["items"], {"type": "array", "items": {"$ref": "#/$defs/Title"}})
