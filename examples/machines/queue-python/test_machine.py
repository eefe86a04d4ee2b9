import unittest

from lockstep import Machine
from lockstep.testing import Failure, Service
from machine import machine

TAKE = {"take": {"visibility_ms": 1000}}


class QueueTest(unittest.TestCase):
    def test_job_returns_after_its_visibility_timeout(self) -> None:
        queue = Service(machine)
        queue.call({"enqueue": {"payload": "mail"}})
        self.assertEqual(queue.call(TAKE), {"id": 1, "attempt": 1, "payload": "mail"})
        queue.advance(999)
        self.assertIsNone(queue.call(TAKE))
        queue.advance(1)
        self.assertEqual(queue.call(TAKE), {"id": 1, "attempt": 2, "payload": "mail"})
        with self.assertRaisesRegex(Failure, "attempt 1 does not hold job 1"):
            queue.call({"complete": {"id": 1, "attempt": 1}})
        self.assertEqual(queue.call({"complete": {"id": 1, "attempt": 2}}), {"id": 1})

    def test_job_is_dead_after_three_attempts(self) -> None:
        queue = Service(machine)
        queue.call({"enqueue": {"payload": "poison"}})
        for _ in range(3):
            queue.call(TAKE)
            queue.advance(1000)
        self.assertEqual(queue.query({"stats": {}}), {"ready": 0, "taken": 0, "dead": 1})
        self.assertEqual(queue.events[-1].topic, "dead")

    def test_timer_fails_and_stays_set_while_the_machine_has_no_handler(self) -> None:
        queue = Service(Machine(apply=machine.apply))
        queue.call({"enqueue": {"payload": "mail"}})
        queue.call(TAKE)
        with self.assertRaisesRegex(Failure, "the machine has no on_timer handler"):
            queue.advance(1000)
        queue.upgrade(machine)
        queue.advance(5000)
        self.assertEqual(queue.query({"stats": {}}), {"ready": 1, "taken": 0, "dead": 0})
