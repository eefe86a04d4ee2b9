"""An order service. It reserves stock, charges through a payment provider, and releases the stock after a timeout."""

from dataclasses import dataclass
from typing import Literal

from lockstep import Answer, Context, Machine, Rejection, dispatch

PAYMENT_TIMEOUT_MS = 60_000
QUANTITY_MAX = PRICE_MAX = 1_000_000

Status = Literal["pending", "paid", "declined", "expired"]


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
    context.send("payments", path="/charges", json=charge, order_key=id, tag=f"charge/{id}")
    context.set_timer(id, PAYMENT_TIMEOUT_MS)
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
    if kind == "refund":
        if not answer.ok:
            context.log(f"the refund of order {id} failed: {answer.failure or answer.status}")
    elif answer.ok:
        settle(context, id, "paid")
    else:
        settle(context, id, "declined" if 400 <= answer.status < 500 else "expired")


def on_timer(context: Context, id: str) -> None:
    settle(context, id, "expired")


def settle(context: Context, id: str, status: Status) -> None:
    order = context.get_json(f"order/{id}", type=Order)
    if order is None or order.status != "pending":
        return
    order.status = status
    save(context, order)
    context.cancel_timer(id)
    if status != "paid":
        change_stock(context, order.item, order.quantity)
    if status == "expired":
        # The provider may have charged, or may still do so. The order key makes the refund follow the charge.
        context.send("payments", path="/refunds", json={"order": id}, order_key=id, tag=f"refund/{id}")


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
    apply=dispatch(restock=restock, order=place_order),
    query=dispatch(stock=get_stock, status=get_order),
    on_answer=on_answer,
    on_timer=on_timer,
)
