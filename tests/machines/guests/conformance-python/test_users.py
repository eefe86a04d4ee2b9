"""What `scenarios/users.txt` cannot show."""

import unittest

from lockstep import Context, Data, Machine, dispatch
from lockstep.testing import GUEST, Failure, Service, user
from machine import machine


class Users(unittest.TestCase):
    def test_failure_has_the_status_and_the_body_of_a_rejection(self) -> None:
        service = Service(machine)
        for caller, op, expected in [
            (user("ada"), "status 409 a", (409, {"text": "a"})),
            (GUEST, "reject a", (None, None)),
        ]:
            service.caller = caller
            with self.assertRaises(Failure) as caught:
                service.call({"anyone": {"ops": [op]}})
            self.assertEqual((caught.exception.status, caught.exception.body), expected)

    def test_missing_key_or_signature_never_verifies(self) -> None:
        def check(context: Context) -> list[bool]:
            empty, signed = context.hmac("sha256", "", "x"), context.hmac("sha256", "k", "x")
            cases: list[tuple[Data | None, Data | None]]
            cases = [(None, empty), (b"", empty), ("k", None), ("k", "\ud800"), ("k", signed)]
            return [context.verify_hmac("sha256", key, "x", signature) for key, signature in cases]

        self.assertEqual(Service(Machine(query=dispatch(check=check))).query({"check": {}}), [False] * 4 + [True])
