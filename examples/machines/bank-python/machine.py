"""A bank ledger. Transfers move money between accounts and never change the total."""

from lockstep import Context, Machine, Rejection, dispatch

OPENING_BALANCE_MAX = 1_000_000_000


def open_account(context: Context, account: str, balance: int) -> dict[str, int]:
    if not account:
        raise Rejection("the account needs a name")
    if not 0 <= balance <= OPENING_BALANCE_MAX:
        raise Rejection(f"the opening balance must be from 0 to {OPENING_BALANCE_MAX}")
    if context.get(key(account)) is not None:
        raise Rejection(f"account {account} already exists")
    context.put_json(key(account), balance)
    return {"balance": balance}


def transfer(context: Context, from_: str, to: str, amount: int) -> dict[str, int]:
    if amount <= 0 or from_ == to:
        raise Rejection("a transfer needs a positive amount and two different accounts")
    available = load(context, from_)
    if available < amount:
        raise Rejection(f"insufficient funds: account {from_} has {available}")
    context.put_json(key(from_), available - amount)
    # A rejection here also undoes the withdrawal.
    received = load(context, to) + amount
    context.put_json(key(to), received)
    context.emit_json("transfer", {"from": from_, "to": to, "amount": amount})
    return {"from": available - amount, "to": received}


def balance(context: Context, account: str) -> dict[str, int]:
    return {"balance": load(context, account)}


def total(context: Context) -> dict[str, int]:
    return {"total": sum(amount for _, amount in context.prefix_json(key("")))}


def migrate(context: Context) -> None:
    """Opens two accounts on a new service."""
    if context.version == 1:
        context.put_json(key("a"), 100)
        context.put_json(key("b"), 100)


def load(context: Context, account: str) -> int:
    amount: int | None = context.get_json(key(account))
    if amount is None:
        raise Rejection(f"account {account} does not exist")
    return amount


def key(account: str) -> str:
    return f"account/{account}"


machine = Machine(
    apply=dispatch(open=open_account, transfer=transfer),
    query=dispatch(balance=balance, total=total),
    migrate=migrate,
)
