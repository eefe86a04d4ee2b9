/** An order service. It reserves stock, charges through a payment provider, and refunds a charge in doubt. */

import { type Answer, type Context, dispatch, type Machine, Rejection, route, t } from "./lockstep/index.ts";

const PAYMENT_DEADLINE_MS = 60_000;
/** Keeps amounts far from 2^53, above which a `number` is not exact. */
const NUMBER_MAX = 1_000_000;

const Stock = t.object({ available: t.integer, price: t.integer });
type Stock = ReturnType<typeof Stock>;

const Order = t.object({
  id: t.string,
  customer: t.string,
  item: t.string,
  quantity: t.integer,
  amount: t.integer,
  status: t.oneOf("pending", "paid", "declined", "expired", "refunding", "refunded", "unresolved"),
});
type Order = ReturnType<typeof Order>;

const restock = route(
  { item: t.string, quantity: t.integer, price: t.integer },
  (context, { item, quantity, price }) => {
    // Callers are anonymous without a certificate, unless spec.tls.clients is Required.
    if (!["admin", "anonymous"].includes(context.caller.role)) throw new Rejection("only an admin may restock");
    checkRange("quantity", quantity);
    checkRange("price", price);
    const stock = { available: loadStock(context, item).available + quantity, price };
    context.putJson(`stock/${item}`, stock);
    return stock;
  },
  { description: "Adds stock of an item and sets its price.", reply: Stock },
);

const order = route(
  { id: t.string, item: t.string, quantity: t.integer },
  (context, { id, item, quantity }) => {
    checkRange("quantity", quantity);
    if (context.get(`order/${id}`)) throw new Rejection(`order ${id} already exists`);
    const { available, price } = loadStock(context, item);
    if (available < quantity) throw new Rejection(`not enough stock of ${item}`);
    const amount = quantity * price;
    // The reservation, the charge and the order commit together.
    context.putJson(`stock/${item}`, { available: available - quantity, price });
    const charge = { path: "/charges", json: { order: id, amount }, tag: `charge/${id}` };
    context.putJson(`charge/${id}`, context.send("payments", { ...charge, deadlineMs: PAYMENT_DEADLINE_MS }));
    return save(context, { id, customer: context.caller.name, item, quantity, amount, status: "pending" });
  },
  { description: "Reserves stock and starts the payment.", reply: Order },
);

const cancel = route(
  { id: t.string },
  (context, { id }) => {
    const order = loadOwnOrder(context, id);
    const charge = context.getJson<number>(`charge/${id}`);
    if (charge === undefined) throw new Rejection(`order ${id} is no longer pending`);
    context.cancelMessage(charge);
    return order;
  },
  { description: "Stops the payment of a pending order, unless it is too late.", reply: Order },
);

const stock = route({ item: t.string }, (context, { item }) => loadStock(context, item), {
  description: "Returns the available stock of an item.",
  reply: Stock,
});

const status = route({ id: t.string }, (context, { id }) => loadOwnOrder(context, id), {
  description: "Returns an order to its customer or an admin.",
  reply: Order,
});

function onAnswer(context: Context, answer: Answer): void {
  const id = answer.tag.slice(answer.tag.indexOf("/") + 1);
  const order = context.getJson<Order>(`order/${id}`) as Order;
  if (answer.tag.startsWith("refund/")) {
    // Even after a 404, the charge may still arrive. A person must then look at the provider's books.
    save(context, { ...order, status: answer.ok ? "refunded" : "unresolved" });
    return;
  }
  const status = statusAfterCharge(answer);
  context.delete(`charge/${id}`);
  if (status !== "paid") {
    const { available, price } = loadStock(context, order.item);
    context.putJson(`stock/${order.item}`, { available: available + order.quantity, price });
  }
  if (status === "refunding") context.send("payments", { path: "/refunds", json: { order: id }, tag: `refund/${id}` });
  save(context, { ...order, status });
}

function statusAfterCharge(answer: Answer): Order["status"] {
  if (answer.ok) return "paid";
  // The provider may have charged before the delivery failed, or before it sent a redirect.
  if (answer.uncertain) return "refunding";
  return answer.status === 0 ? "expired" : "declined";
}

function save(context: Context, order: Order): Order {
  context.putJson(`order/${order.id}`, order);
  // Every client can watch events, so they name no customer.
  context.emitJson("order", { id: order.id, status: order.status });
  return order;
}

function loadOwnOrder(context: Context, id: string): Order {
  const order = context.getJson<Order>(`order/${id}`);
  const { name, role } = context.caller;
  if (!order || (order.customer !== name && role !== "admin")) throw new Rejection(`order ${id} does not exist`);
  return order;
}

function loadStock(context: Context, item: string): Stock {
  return context.getJson<Stock>(`stock/${item}`) ?? { available: 0, price: 0 };
}

function checkRange(name: string, value: number): void {
  if (value < 1 || value > NUMBER_MAX) throw new Rejection(`the ${name} must be from 1 to ${NUMBER_MAX}`);
}

export default {
  apply: dispatch({ restock, order, cancel }),
  query: dispatch({ stock, status }),
  onAnswer,
} satisfies Machine;
