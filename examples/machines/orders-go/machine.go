// An order service. It reserves stock, charges through a payment provider, and releases the stock after a timeout.
package main

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"lockstep.dev/lockstep"
)

var machine = lockstep.Application{
	Apply: lockstep.Dispatch(lockstep.Routes{
		"restock": lockstep.Doc("Adds stock of an item, and sets its price.", lockstep.JSON(restock)),
		"order":   lockstep.Doc("Reserves stock, and charges for it.", lockstep.JSON(place)),
	}),
	Query:    lockstep.Dispatch(lockstep.Routes{"stock": lockstep.JSON(stock), "status": lockstep.JSON(status)}),
	OnAnswer: onAnswer,
	OnTimer:  func(ctx *lockstep.Context, id string) error { return settle(ctx, id, "expired") },
}

func init() { lockstep.RegisterApplication(machine) }
func main() {}

type Stock struct {
	Available int64 `json:"available"`
	Price     int64 `json:"price"`
}

type Order struct {
	ID       string `json:"id"`
	Customer string `json:"customer"`
	Item     string `json:"item"`
	Quantity int64  `json:"quantity"`
	Amount   int64  `json:"amount"`
	Status   string `json:"status"`
}

func restock(ctx *lockstep.Context, request struct {
	Item     string `json:"item" lockstep:"required"`
	Quantity int64  `json:"quantity" lockstep:"required"`
	Price    int64  `json:"price" lockstep:"required"`
}) (stock Stock, _ error) {
	switch role := ctx.Caller().Role; {
	case role != lockstep.RoleAdmin && role != lockstep.RoleAnonymous:
		return stock, errors.New("only an admin may restock")
	case request.Quantity < 1 || request.Quantity > 1_000_000:
		return stock, errors.New("the quantity must be from 1 to 1000000")
	case request.Price < 1 || request.Price > 1_000_000:
		return stock, errors.New("the price must be from 1 to 1000000")
	}
	stock = Stock{load(ctx, request.Item).Available + request.Quantity, request.Price}
	ctx.PutJSON("stock/"+request.Item, stock)
	return stock, nil
}

func place(ctx *lockstep.Context, request struct {
	ID       string `json:"id" lockstep:"required"`
	Item     string `json:"item" lockstep:"required"`
	Quantity int64  `json:"quantity" lockstep:"required"`
}) (order Order, _ error) {
	id, quantity, stock := request.ID, request.Quantity, load(ctx, request.Item)
	switch {
	case quantity < 1 || quantity > 1_000_000:
		return order, errors.New("the quantity must be from 1 to 1000000")
	case ctx.GetJSON("order/"+id, &order):
		return order, fmt.Errorf("order %s already exists", id)
	case stock.Available < quantity:
		return order, fmt.Errorf("not enough stock of %s", request.Item)
	}
	ctx.PutJSON("stock/"+request.Item, Stock{stock.Available - quantity, stock.Price})
	order = Order{id, ctx.Caller().Name, request.Item, quantity, quantity * stock.Price, "pending"}
	save(ctx, order)
	charge := struct {
		Order  string `json:"order"`
		Amount int64  `json:"amount"`
	}{id, order.Amount}
	ctx.Send("payments", lockstep.Message{Path: "/charges", JSON: charge, OrderKey: id, Tag: "charge/" + id})
	ctx.SetTimer(id, time.Minute)
	return order, nil
}

func onAnswer(ctx *lockstep.Context, answer lockstep.Answer) error {
	switch kind, id, _ := strings.Cut(answer.Tag, "/"); {
	case kind == "charge" && answer.OK():
		return settle(ctx, id, "paid")
	case kind == "charge" && answer.Status/100 == 4:
		return settle(ctx, id, "declined")
	case kind == "charge":
		return settle(ctx, id, "expired")
	case !answer.OK():
		ctx.Logf("the refund of order %s failed: %d %s", id, answer.Status, answer.Failure)
	}
	return nil
}

// settle gives a pending order its final status.
func settle(ctx *lockstep.Context, id, status string) error {
	var order Order
	if !ctx.GetJSON("order/"+id, &order) || order.Status != "pending" {
		return nil
	}
	order.Status = status
	save(ctx, order)
	ctx.CancelTimer(id)
	if status != "paid" {
		stock := load(ctx, order.Item)
		ctx.PutJSON("stock/"+order.Item, Stock{stock.Available + order.Quantity, stock.Price})
	}
	if status == "expired" {
		// The charge may still succeed. The order key makes the refund follow it.
		refund := map[string]string{"order": id}
		ctx.Send("payments", lockstep.Message{Path: "/refunds", JSON: refund, OrderKey: id, Tag: "refund/" + id})
	}
	return nil
}

func stock(ctx *lockstep.Context, request struct {
	Item string `json:"item" lockstep:"required"`
}) (Stock, error) {
	return load(ctx, request.Item), nil
}

func status(ctx *lockstep.Context, request struct {
	ID string `json:"id" lockstep:"required"`
}) (order Order, _ error) {
	caller := ctx.Caller()
	if !ctx.GetJSON("order/"+request.ID, &order) || order.Customer != caller.Name && caller.Role != lockstep.RoleAdmin {
		return Order{}, fmt.Errorf("order %s does not exist", request.ID)
	}
	return order, nil
}

func load(ctx *lockstep.Context, item string) (stock Stock) {
	ctx.GetJSON("stock/"+item, &stock)
	return stock
}

func save(ctx *lockstep.Context, order Order) {
	ctx.PutJSON("order/"+order.ID, order)
	// Every client can watch events, so they name no customer.
	ctx.EmitJSON("order", map[string]string{"id": order.ID, "status": order.Status})
}
