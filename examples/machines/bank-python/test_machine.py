import unittest

from lockstep.testing import Failure, Service
from machine import machine


class BankTest(unittest.TestCase):
    def test_transfer_moves_money(self) -> None:
        bank = Service(machine)
        self.assertEqual(bank.call({"transfer": {"from": "a", "to": "b", "amount": 5}}), {"from": 95, "to": 105})
        self.assertEqual(bank.events[0].topic, "transfer")

    def test_failed_transfer_changes_nothing(self) -> None:
        bank = Service(machine)
        with self.assertRaisesRegex(Failure, "account nobody does not exist"):
            bank.call({"transfer": {"from": "a", "to": "nobody", "amount": 5}})
        self.assertEqual(bank.query({"total": {}}), {"total": 200})
