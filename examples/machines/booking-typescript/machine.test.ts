import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { test } from "node:test";
import { GUEST, Service, user } from "./lockstep/testing.ts";
import machine from "./machine.ts";

const [ANN, BOB] = [user("ann"), user("bob")];
const HOLD_MS = 60_000;
/** The time at which the clock of a `Service` starts. */
const START_S = Date.UTC(2030, 0) / 1000;

/** Returns a theatre with seats from the dearest, A1, to the cheapest, A5. Ann holds A1 as booking 1. */
function theatreWithHold(): Service {
  const theatre = new Service(machine, { destinations: ["payments"] });
  theatre.call({ configure: { secret: "secret", holdMs: HOLD_MS } });
  for (const n of [1, 2, 3, 4, 5]) theatre.call({ add: { id: `A${n}`, section: "stalls", price: 60 - 10 * n } });
  theatre.caller = ANN;
  theatre.call({ hold: { seat: "A1" } });
  return theatre;
}

/** Ann has also started to pay. Her charge is message 1. */
function theatreWithCharge(): Service {
  const theatre = theatreWithHold();
  theatre.call({ pay: { id: 1 } });
  return theatre;
}

function confirm(theatre: Service, { secret = "secret", timestamp = String(START_S), sent = '{"booking":1}' } = {}) {
  const signature = createHmac("sha256", secret).update(`${timestamp}.{"booking":1}`).digest("hex");
  theatre.caller = GUEST;
  theatre.call({ paid: { headers: { "x-timestamp": timestamp, "x-signature": signature }, body: sent } });
}

const requests = (theatre: Service) => theatre.messages().map((message) => [message.path, message.json()]);

/** Checks the states of Ann's booking and of its seat. */
function assertStates(theatre: Service, booking: string, seat: string): void {
  theatre.caller = ANN;
  assert.deepEqual(theatre.query({ bookings: {} }), [{ id: 1, seat: "A1", price: 50, state: booking }]);
  const { items } = theatre.query({ seats: { section: "stalls" } }) as { items: unknown[] };
  assert.deepEqual(items.at(-1), { id: "A1", section: "stalls", price: 50, state: seat });
}

test("a guest sees the seats within a budget, the cheapest first, but cannot hold one", () => {
  const theatre = theatreWithHold();
  theatre.caller = GUEST;
  const { items } = theatre.query({ seats: { section: "stalls", budget: 20 } }) as { items: { id: string }[] };
  assert.equal(items.map((seat) => seat.id).join(), "A5,A4");
  assert.throws(() => theatre.call({ hold: { seat: "A2" } }), /only to users/);
});

test("another user can neither see the booking, pay for it, take its seat nor set the secret", () => {
  const theatre = theatreWithHold();
  theatre.caller = BOB;
  assert.deepEqual(theatre.query({ bookings: {} }), []);
  assert.throws(() => theatre.call({ pay: { id: 1 } }), /no such booking/);
  assert.throws(() => theatre.call({ hold: { seat: "A1" } }), /is taken/);
  assert.throws(() => theatre.call({ configure: { secret: "mine", holdMs: 1 } }), /permission_denied/);
});

test("a user holds at most four seats", () => {
  const theatre = theatreWithCharge();
  for (const seat of ["A2", "A3", "A4"]) theatre.call({ hold: { seat } });
  assert.throws(() => theatre.call({ hold: { seat: "A5" } }), /already hold 4/);
});

test("a confirmed payment sells the seat once", () => {
  const theatre = theatreWithCharge();
  assert.throws(() => theatre.call({ pay: { id: 1 } }), /is paying/);
  assert.deepEqual(requests(theatre), [["/charges", { booking: 1, amount: 50 }]]);
  theatre.answer(1, 202);
  assertStates(theatre, "paying", "held");
  confirm(theatre);
  confirm(theatre);
  theatre.advance(HOLD_MS);
  assertStates(theatre, "paid", "sold");
  assert.deepEqual(requests(theatre), []);
});

test("a forged, altered or old confirmation changes nothing", () => {
  const theatre = theatreWithCharge();
  const forgeries = [{ secret: "guess" }, { sent: '{"booking": 1}' }, { timestamp: String(START_S - 301) }];
  for (const forgery of [...forgeries, { timestamp: "never" }]) {
    assert.throws(() => confirm(theatre, forgery), /wrong or too old/);
  }
  assertStates(theatre, "paying", "held");
  assert.throws(() => confirm(new Service(machine), { secret: "" }), /wrong or too old/);
});

test("a declined charge frees the seat, but one in doubt does not", () => {
  const [declined, inDoubt] = [theatreWithCharge(), theatreWithCharge()];
  declined.answer(1, 402);
  assertStates(declined, "declined", "free");
  inDoubt.fail(1, "timed out");
  assertStates(inDoubt, "paying", "held");
});

test("a late payment still gets a free seat", () => {
  const theatre = theatreWithCharge();
  theatre.advance(HOLD_MS);
  assertStates(theatre, "overdue", "free");
  confirm(theatre);
  assertStates(theatre, "paid", "sold");
});

test("a late payment for a lost seat is refunded once", () => {
  for (const [status, state] of [[200, "refunded"] as const, [404, "unresolved"] as const]) {
    const theatre = theatreWithCharge();
    theatre.answer(1, 202);
    theatre.advance(HOLD_MS);
    theatre.caller = BOB;
    theatre.call({ hold: { seat: "A1" } });
    confirm(theatre);
    confirm(theatre);
    assert.deepEqual(requests(theatre), [["/refunds", { booking: 1 }]]);
    theatre.answer(2, status);
    assertStates(theatre, state, "held");
  }
});

test("the nightly cleanup forgets expired holds, and keeps a booking that was charged", () => {
  const theatre = theatreWithCharge();
  for (let count = 0; count < 101; count++) {
    theatre.call({ hold: { seat: "A2" } });
    theatre.advance(HOLD_MS);
  }
  theatre.fireSchedule("cleanup");
  theatre.advance(1);
  assertStates(theatre, "overdue", "free");
});
