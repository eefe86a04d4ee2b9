import unittest

from lockstep import Caller
from lockstep.testing import Failure, Service
from machine import machine


class OrdersTest(unittest.TestCase):
    def setUp(self) -> None:
        self.shop = Service(machine, destinations=["payments"])
        self.shop.call({"restock": {"item": "tea", "quantity": 10, "price": 3}})
        self.shop.caller = Caller("ann", "write")
        self.shop.call({"order": {"id": "a", "item": "tea", "quantity": 2}})
        [self.charge] = self.shop.messages()

    def expect(self, status: str, available: int) -> None:
        self.assertEqual(self.shop.query({"status": {"id": "a"}})["status"], status)
        self.assertEqual(self.shop.query({"stock": {"item": "tea"}})["available"], available)

    def test_paid_order_keeps_its_stock(self) -> None:
        self.assertEqual(self.charge.json(), {"order": "a", "amount": 6})
        self.shop.answer(self.charge.id, 200)
        self.shop.advance(60_000)
        self.expect("paid", available=8)

    def test_declined_order_releases_its_stock(self) -> None:
        self.shop.answer(self.charge.id, 402)
        self.expect("declined", available=10)

    def test_order_that_never_reached_the_provider_expires_without_a_refund(self) -> None:
        self.shop.advance(60_000)
        self.expect("expired", available=10)
        self.assertEqual(self.shop.messages(), [])

    def test_refusal_after_a_lost_response_is_refunded(self) -> None:
        self.shop.lose_response(self.charge.id)
        self.shop.answer(self.charge.id, 403)
        self.expect("refunding", available=10)
        [refund] = self.shop.messages()
        self.assertEqual((refund.path, refund.json()), ("/refunds", {"order": "a"}))
        self.shop.answer(refund.id, 200)
        self.expect("refunded", available=10)

    def test_refund_that_fails_leaves_the_order_to_a_person(self) -> None:
        self.shop.fail(self.charge.id, "timed out")
        self.shop.answer(self.shop.messages()[0].id, 404)
        self.expect("unresolved", available=10)

    def test_cancellation_comes_too_late_for_a_running_charge(self) -> None:
        self.shop.begin_attempt(self.charge.id)
        self.shop.call({"cancel": {"id": "a"}})
        self.shop.advance(1_000)
        self.shop.answer(self.charge.id, 200)
        self.expect("paid", available=8)

    def test_other_customer_cannot_see_the_order(self) -> None:
        self.shop.caller = Caller("bob", "write")
        with self.assertRaisesRegex(Failure, "order a does not exist"):
            self.shop.query({"status": {"id": "a"}})
