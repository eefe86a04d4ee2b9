"""An order service. It reserves stock, charges through a payment provider, and refunds a charge in doubt."""

from dataclasses import dataclass
from typing import Literal

from lockstep import Answer, Context, Machine, Rejection, dispatch

PAYMENT_DEADLINE_MS = 60_000
QUANTITY_MAX = PRICE_MAX = 1_000_000

Status = Literal["pending", "paid", "declined", "expired", "refunding", "refunded", "unresolved"]


@dataclass
class Stock:
    available: int
    price: int


@dataclass
class Order:
    id: str
    customer: str
    item: str
    quantity: int
    amount: int
    status: Status


def restock(context: Context, item: str, quantity: int, price: int) -> Stock:
    """Adds stock of an item and sets its price."""
    # Callers are anonymous without a certificate, unless spec.tls.clients is Required.
    if context.caller.role not in ("admin", "anonymous"):
        raise Rejection("only an admin may restock")
    check_quantity(quantity)
    if not 1 <= price <= PRICE_MAX:
        raise Rejection(f"the price must be from 1 to {PRICE_MAX}")
    stock = Stock(get_stock(context, item).available + quantity, price)
    context.put_json(f"stock/{item}", stock)
    return stock


def place_order(context: Context, id: str, item: str, quantity: int) -> Order:
    """Reserves stock and starts the payment."""
    check_quantity(quantity)
    if context.get(f"order/{id}") is not None:
        raise Rejection(f"order {id} already exists")
    stock = change_stock(context, item, -quantity)
    order = Order(id, context.caller.name, item, quantity, quantity * stock.price, "pending")
    save(context, order)
    charge = {"order": id, "amount": order.amount}
    sent = context.send("payments", path="/charges", json=charge, tag=f"charge/{id}", deadline_ms=PAYMENT_DEADLINE_MS)
    context.put_json(f"charge/{id}", sent)
    return order


def cancel(context: Context, id: str) -> Order:
    """Stops the payment of a pending order, unless it is too late."""
    order = get_order(context, id)
    if order.status != "pending":
        raise Rejection(f"order {id} is no longer pending")
    context.cancel_message(context.get_json(f"charge/{id}"))
    return order


def get_stock(context: Context, item: str) -> Stock:
    """Returns the available quantity and the price of an item."""
    return context.get_json(f"stock/{item}", Stock(0, 0), type=Stock)


def get_order(context: Context, id: str) -> Order:
    """Returns an order to its customer or to an admin."""
    order = context.get_json(f"order/{id}", type=Order)
    if order is None or (order.customer != context.caller.name and context.caller.role != "admin"):
        raise Rejection(f"order {id} does not exist")
    return order


def on_answer(context: Context, answer: Answer) -> None:
    kind, _, id = answer.tag.partition("/")
    order = Order(**context.get_json(f"order/{id}"))
    if kind == "refund":
        # Even after a 404, the charge may still arrive. A person must then look at the provider's books.
        order.status = "refunded" if answer.ok else "unresolved"
    else:
        order.status = status_after_charge(answer)
        context.delete(f"charge/{id}")
        if order.status != "paid":
            change_stock(context, order.item, order.quantity)
        if order.status == "refunding":
            context.send("payments", path="/refunds", json={"order": id}, tag=f"refund/{id}")
    save(context, order)


def status_after_charge(answer: Answer) -> Status:
    if answer.ok:
        return "paid"
    if answer.uncertain:
        # The provider may have charged before the delivery failed, or before it sent a redirect.
        return "refunding"
    return "expired" if answer.status == 0 else "declined"


def change_stock(context: Context, item: str, change: int) -> Stock:
    stock = get_stock(context, item)
    stock.available += change
    if stock.available < 0:
        raise Rejection(f"not enough stock of {item}")
    context.put_json(f"stock/{item}", stock)
    return stock


def save(context: Context, order: Order) -> None:
    context.put_json(f"order/{order.id}", order)
    # Every client can watch events, so they name no customer.
    context.emit_json("order", {"id": order.id, "status": order.status})


def check_quantity(quantity: int) -> None:
    if not 1 <= quantity <= QUANTITY_MAX:
        raise Rejection(f"the quantity must be from 1 to {QUANTITY_MAX}")


machine = Machine(
    apply=dispatch(restock=restock, order=place_order, cancel=cancel),
    query=dispatch(stock=get_stock, status=get_order),
    on_answer=on_answer,
)
