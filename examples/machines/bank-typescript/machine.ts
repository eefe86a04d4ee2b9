/** A bank ledger. Transfers move money between accounts and never change the total. */

import { type Context, dispatch, type Machine, Rejection, route, t } from "./lockstep/index.ts";

/** Keeps sums far from 2^53, above which a `number` is not exact. Use `t.bigint` for larger amounts. */
const OPENING_BALANCE_MAX = 1_000_000_000;

const Balance = t.object({ balance: t.integer });

const open = route(
  { account: t.string, balance: t.integer },
  (context, { account, balance }) => {
    if (account === "") throw new Rejection("the account needs a name");
    if (balance < 0 || balance > OPENING_BALANCE_MAX) {
      throw new Rejection(`the opening balance must be from 0 to ${OPENING_BALANCE_MAX}`);
    }
    if (context.get(key(account))) throw new Rejection(`account ${account} already exists`);
    context.putJson(key(account), balance);
    return { balance };
  },
  { description: "Opens an account.", reply: Balance },
);

const transfer = route(
  { from: t.string, to: t.string, amount: t.integer },
  (context, { from, to, amount }) => {
    if (amount <= 0 || from === to)
      throw new Rejection("a transfer needs a positive amount and two different accounts");
    const available = load(context, from);
    if (available < amount) throw new Rejection(`insufficient funds: account ${from} has ${available}`);
    context.putJson(key(from), available - amount);
    // A rejection here also undoes the withdrawal.
    const received = load(context, to) + amount;
    context.putJson(key(to), received);
    context.emitJson("transfer", { from, to, amount });
    return { from: available - amount, to: received };
  },
  { description: "Moves money, and returns both new balances.", reply: t.object({ from: t.integer, to: t.integer }) },
);

const balance = route({ account: t.string }, (context, { account }) => ({ balance: load(context, account) }), {
  description: "Returns the balance of an account.",
  reply: Balance,
});

const total = route(
  {},
  (context) => {
    let sum = 0;
    for (const [, amount] of context.prefixJson<number>(key(""))) sum += amount;
    return { total: sum };
  },
  { description: "Returns the sum of all balances.", reply: t.object({ total: t.integer }) },
);

/** Opens two accounts on a new service. */
function migrate(context: Context): void {
  if (context.version === 1) {
    context.putJson(key("a"), 100);
    context.putJson(key("b"), 100);
  }
}

function load(context: Context, account: string): number {
  const amount = context.getJson<number>(key(account));
  if (amount === undefined) throw new Rejection(`account ${account} does not exist`);
  return amount;
}

function key(account: string): string {
  return `account/${account}`;
}

export default { apply: dispatch({ open, transfer }), query: dispatch({ balance, total }), migrate } satisfies Machine;
