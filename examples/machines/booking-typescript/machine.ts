/** Sells seats. A user holds one and pays, and the payment provider confirms that with a signed webhook. */

import { type Answer, type Context, dispatch, type Machine, Rejection, route, t, webhook } from "./lockstep/index.ts";

const HOLDS_MAX = 4;
const SIGNATURE_AGE_MS_MAX = 300_000;

const positive = t.annotated(t.integer, { minimum: 1 });
const seatFields = { id: t.string, section: t.string, price: positive };
const Seat = t.named("Seat", t.object({ ...seatFields, state: t.oneOf("free", "held", "sold") }));
type Seat = ReturnType<typeof Seat>;

/** A hold that ends is `expired` if it was never charged, and `overdue` if its payment may still be confirmed. */
const State = t.oneOf(
  "held",
  "expired",
  "paying",
  "declined",
  "overdue",
  "paid",
  "refunding",
  "refunded",
  "unresolved",
);
const Booking = t.named("Booking", t.object({ id: t.integer, seat: t.string, price: t.integer, state: State }));
type Booking = ReturnType<typeof Booking> & { user: string };

const settingsFields = { secret: t.string, holdMs: positive };
type Settings = { secret: string; holdMs: number };

// These two routes have no `access`, so users and guests cannot reach them.
const configure = route(settingsFields, (context, settings) => context.putJson("settings", settings));
const add = route(seatFields, (context, seat) => {
  if (context.get(`seat/${seat.id}`)) refuse(409, `seat ${seat.id} already exists`);
  context.putJson(`seat/${seat.id}`, { ...seat, state: "free" });
});

const seats = route(
  { section: t.string, budget: t.optional(t.integer), cursor: t.optional(t.string) },
  (context, { section, budget, cursor }) =>
    context.search<Seat>("seats", { equal: [section], lte: budget, limit: 50, cursor }),
  { access: "anyone", reply: t.object({ items: t.array(Seat), cursor: t.optional(t.string) }) },
);

const bookings = route(
  {},
  (context) => context.search<Booking>("history", { equal: [context.user.id], reverse: true, limit: 50 }).items,
  { access: "users", reply: t.array(Booking) },
);

const hold = route(
  { seat: t.string },
  (context, request) => {
    const user = context.user.id;
    const seat = context.getJson<Seat>(`seat/${request.seat}`) ?? refuse(404, "there is no such seat");
    if (seat.state !== "free") refuse(409, `seat ${seat.id} is taken`);
    const open = ["held", "paying"].flatMap((state) => context.search("states", { equal: [state, user] }).keys);
    if (open.length >= HOLDS_MAX) refuse(409, `you already hold ${HOLDS_MAX} seats`);
    const id = (context.getJson<number>("last-booking") ?? 0) + 1;
    context.putJson("last-booking", id);
    context.setTimer(`booking/${id}`, context.getJson<Settings>("settings")?.holdMs ?? 600_000);
    return save(context, { id, user, seat: seat.id, price: seat.price, state: "held" }, "held");
  },
  { access: "users", reply: Booking },
);

const pay = route(
  { id: t.integer },
  (context, { id }) => {
    const booking = context.getJson<Booking>(`booking/${id}`);
    if (booking?.user !== context.user.id) refuse(404, "you have no such booking");
    if (booking.state !== "held") refuse(409, `the booking is ${booking.state}`);
    context.send("payments", { path: "/charges", json: { booking: id, amount: booking.price }, tag: `charge/${id}` });
    return save(context, { ...booking, state: "paying" });
  },
  { access: "users", reply: Booking },
);

const paid = webhook(["x-timestamp", "x-signature"], (context, { headers, text }) => {
  const [secret, timestamp] = [context.getJson<Settings>("settings")?.secret, headers["x-timestamp"]];
  const isSigned = context.verifyHmac("sha256", secret, `${timestamp}.${text}`, headers["x-signature"]);
  const isRecent = Math.abs(context.timeMs - 1000 * Number(timestamp)) <= SIGNATURE_AGE_MS_MAX;
  if (!isSigned || !isRecent) refuse(401, "the signature is wrong or too old");
  const booking = context.getJson<Booking>(`booking/${JSON.parse(text).booking}`) ?? refuse(404, "no such booking");
  // A confirmation leads out of these states and nothing leads back, so a repeated one changes nothing.
  if (!["paying", "declined", "overdue"].includes(booking.state)) return;
  if (booking.state === "paying" || context.getJson<Seat>(`seat/${booking.seat}`)?.state === "free") {
    save(context, { ...booking, state: "paid" }, "sold");
  } else {
    context.send("payments", { path: "/refunds", json: { booking: booking.id }, tag: `refund/${booking.id}` });
    save(context, { ...booking, state: "refunding" });
  }
});

function onAnswer(context: Context, { tag, ok, uncertain }: Answer): void {
  const [kind, id] = tag.split("/");
  const booking = context.getJson<Booking>(`booking/${id}`) as Booking;
  if (kind === "refund") save(context, { ...booking, state: ok ? "refunded" : "unresolved" });
  // A charge that may have succeeded waits for its confirmation, or for the end of the hold.
  else if (!ok && !uncertain && booking.state === "paying") save(context, { ...booking, state: "declined" }, "free");
}

function onTimer(context: Context, name: string): void {
  if (name.startsWith("cleanup")) {
    const { keys, cursor } = context.search("states", { equal: ["expired"] });
    for (const key of keys) context.delete(key);
    if (cursor) context.setTimer("cleanup/more", 0);
    return;
  }
  const booking = context.getJson<Booking>(name);
  if (booking?.state === "held") save(context, { ...booking, state: "expired" }, "free");
  if (booking?.state === "paying") save(context, { ...booking, state: "overdue" }, "free");
}

/** Stores a booking, and the new state of its seat if that changes. */
function save(context: Context, booking: Booking, state?: Seat["state"]): Booking {
  context.putJson(`booking/${booking.id}`, booking);
  if (state) context.putJson(`seat/${booking.seat}`, { ...context.getJson<Seat>(`seat/${booking.seat}`), state });
  return booking;
}

function refuse(status: number, message: string): never {
  throw new Rejection({ message }, { status });
}

export default {
  apply: dispatch({ configure, add, hold, pay, paid }),
  query: dispatch({ seats, bookings }),
  indexes: {
    seats: { prefix: "seat/", fields: ["section", "price"] },
    history: { prefix: "booking/", fields: ["user", "id"] },
    states: { prefix: "booking/", fields: ["state", "user"] },
  },
  // Each night, forget the holds that nobody tried to pay for.
  migrate: (context) => context.setSchedule("cleanup", "30 3 * * *", "Europe/London"),
  onTimer,
  onAnswer,
} satisfies Machine;
