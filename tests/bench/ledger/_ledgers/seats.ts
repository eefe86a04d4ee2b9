/** The seats of shows, for the measurements of indexes and subscriptions. */

import { dispatch, type Machine, Rejection, route, t } from "./lockstep/index.ts";

interface Seat {
  show: number;
  place: number;
  price: number;
  state: "free" | "held";
  holder: string;
}

const key = (show: number, place: number): string => `seat/${show}/${place}`;

/** Changes a field of each index, so both entries of the seat move. */
const offer = route(
  { show: t.integer, place: t.integer, price: t.integer, holder: t.string },
  (context, { show, place, price, holder }) => {
    const seat = context.getJson<Seat>(key(show, place));
    if (!seat) throw new Rejection("no such seat");
    context.putJson(key(show, place), { ...seat, price, holder });
    return { price };
  },
);

const free = route({ show: t.integer, from: t.integer }, (context, { show, from }) => {
  const page = context.search<Seat>("offers", { equal: [show, "free"], gte: from, limit: 50 });
  return { seats: page.items, cursor: page.cursor };
});

/** Adds the seats with these numbers, counted through all shows. It is not measured. */
const add = route({ first: t.integer, count: t.integer, perShow: t.integer }, (context, { first, count, perShow }) => {
  for (let number = first; number < first + count; number++) {
    const [show, place] = [Math.floor(number / perShow), number % perShow];
    const seat: Seat = { show, place, price: (place * 7) % perShow, state: "free", holder: "box office" };
    context.putJson(key(show, place), seat);
  }
  return count;
});

/** The benchmark without indexes replaces this value. */
const HAS_INDEXES: boolean = true;

const indexes = {
  offers: { prefix: "seat/", fields: ["show", "state", "price"] },
  holders: { prefix: "seat/", fields: ["holder"] },
};

export default {
  apply: dispatch({ add, offer }),
  query: dispatch({ free, edition: route({}, () => "unedited") }),
  indexes: HAS_INDEXES ? indexes : {},
} satisfies Machine;
