"""Runs the commands of a scenario on the SDK's test host, and prints what they do."""

import json
import sys
from typing import Any

from lockstep import Caller
from lockstep.testing import Failure, Service, user
from machine import machine

service = Service(machine, ["payments", "mail"])


def execute(command: str, argument: Any) -> None:
    first, _, rest = argument.partition(" ")
    match command:
        case "advance":
            service.advance(int(argument))
        case "as" if first == "user":
            id, _, claims = rest.partition(" ")
            issuer, _, subject = id.partition("#")
            service.caller = user(subject, json.loads(claims or "{}"), issuer)
        case "schedules":
            for schedule in service.schedules():
                print("schedule", *schedule)
        case "fire":
            service.fire_schedule(first)
        case "as":
            service.caller = Caller(rest, first)
        case "messages":
            for it in service.messages():
                headers = [f"{name.lower()}={value}" for name, value in it.headers]
                print("message", it.id, it.destination, it.method, *filter(None, [it.path, *headers, it.body.decode()]))
        case "answer":
            status, _, body = rest.partition(" ")
            service.answer(int(first), int(status), body, {"X-Mock": "yes"})
        case "fail":
            service.fail(int(first), rest)
        case "unsent":
            service.fail_unsent(int(first), rest)
        case "lose":
            service.lose_response(int(first))
        case "begin":
            service.begin_attempt(int(first))
        case "backfills":
            for name in service.backfills():
                print("backfill", name)
        case "describe":
            print("description", json.dumps(service.describe()))
        case _:
            print("reply", {"call": service.call_bytes, "query": service.query_bytes}[command](argument).decode())


for line in sys.stdin:
    print(">", line, end="")
    command, _, argument = line.removesuffix("\n").partition(" ")
    try:
        execute(command, argument)
    except Failure as failure:
        print(failure.code, failure.detail)
    for event in service.events:
        print("event", event.topic, event.payload.decode())
    for text in service.logs:
        print("log", text)
    service.events, service.logs = [], []
