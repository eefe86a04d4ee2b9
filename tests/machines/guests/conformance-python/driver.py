"""Runs the commands of a scenario on the SDK's test host, and prints what they do."""

import sys

from lockstep.testing import Failure, Service
from machine import machine

service = Service(machine)
for line in sys.stdin:
    print(">", line, end="")
    command, _, argument = line.partition(" ")
    try:
        if command == "advance":
            service.advance(int(argument))
        else:
            print("reply", (service.call_bytes if command == "call" else service.query_bytes)(argument).decode())
    except Failure as failure:
        print(failure.code, failure.detail)
    for event in service.events:
        print("event", event.topic, event.payload.decode())
    for text in service.logs:
        print("log", text)
    service.events, service.logs = [], []
