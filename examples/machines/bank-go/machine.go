// A bank ledger. Transfers move money between accounts and never change the total.
package main

import (
	"errors"
	"fmt"

	"lockstep.dev/lockstep"
)

// openingBalanceMax keeps sums far from an overflow.
const openingBalanceMax = 1_000_000_000

var machine = lockstep.Machine{
	Apply:   lockstep.Dispatch(lockstep.Routes{"open": lockstep.JSON(open), "transfer": lockstep.JSON(transfer)}),
	Query:   lockstep.Dispatch(lockstep.Routes{"balance": lockstep.JSON(balance), "total": lockstep.JSON(total)}),
	Migrate: migrate,
}

func init() { lockstep.Register(machine) }

// Lockstep calls the handlers directly, so main never runs.
func main() {}

type openRequest struct {
	Account string `json:"account" lockstep:"required"`
	Balance uint64 `json:"balance" lockstep:"required"`
}

type transferRequest struct {
	From   string `json:"from" lockstep:"required"`
	To     string `json:"to" lockstep:"required"`
	Amount uint64 `json:"amount" lockstep:"required"`
}

type balanceRequest struct {
	Account string `json:"account" lockstep:"required"`
}

type reply map[string]uint64

// migrate opens two accounts on a new service.
func migrate(ctx *lockstep.Context) error {
	if ctx.Version == 1 {
		ctx.PutJSON(key("a"), 100)
		ctx.PutJSON(key("b"), 100)
	}
	return nil
}

func open(ctx *lockstep.Context, request openRequest) (reply, error) {
	if request.Account == "" {
		return nil, errors.New("the account needs a name")
	}
	if request.Balance > openingBalanceMax {
		return nil, fmt.Errorf("the opening balance must be from 0 to %d", openingBalanceMax)
	}
	if _, exists := ctx.Get(key(request.Account)); exists {
		return nil, fmt.Errorf("account %s already exists", request.Account)
	}
	ctx.PutJSON(key(request.Account), request.Balance)
	return reply{"balance": request.Balance}, nil
}

func transfer(ctx *lockstep.Context, request transferRequest) (reply, error) {
	if request.Amount == 0 || request.From == request.To {
		return nil, errors.New("a transfer needs a positive amount and two different accounts")
	}
	from, err := load(ctx, request.From)
	if err != nil {
		return nil, err
	}
	if from < request.Amount {
		return nil, fmt.Errorf("insufficient funds: account %s has %d", request.From, from)
	}
	ctx.PutJSON(key(request.From), from-request.Amount)
	to, err := load(ctx, request.To)
	if err != nil {
		// The error also undoes the withdrawal.
		return nil, err
	}
	ctx.PutJSON(key(request.To), to+request.Amount)
	ctx.EmitJSON("transfer", request)
	return reply{"from": from - request.Amount, "to": to + request.Amount}, nil
}

func balance(ctx *lockstep.Context, request balanceRequest) (reply, error) {
	amount, err := load(ctx, request.Account)
	return reply{"balance": amount}, err
}

func total(ctx *lockstep.Context, _ struct{}) (reply, error) {
	var sum uint64
	for _, amount := range lockstep.PrefixJSON[uint64](ctx, key("")) {
		sum += amount
	}
	return reply{"total": sum}, nil
}

func load(ctx *lockstep.Context, account string) (uint64, error) {
	var amount uint64
	if !ctx.GetJSON(key(account), &amount) {
		return 0, fmt.Errorf("account %s does not exist", account)
	}
	return amount, nil
}

func key(account string) string { return "account/" + account }
