// An order service. It reserves stock, charges through a payment provider, and refunds a charge in doubt.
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
		"cancel":  lockstep.Doc("Stops the payment of a pending order, unless it is too late.", lockstep.JSON(cancel)),
	}),
	Query:    lockstep.Dispatch(lockstep.Routes{"stock": lockstep.JSON(stock), "status": lockstep.JSON(status)}),
	OnAnswer: onAnswer,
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

type OrderID struct {
	ID string `json:"id" lockstep:"required"`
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
	message := lockstep.Message{Path: "/charges", JSON: charge, Tag: "charge/" + id, Deadline: time.Minute}
	ctx.PutJSON("charge/"+id, ctx.Send("payments", message))
	return order, nil
}

func cancel(ctx *lockstep.Context, request OrderID) (Order, error) {
	order, err := status(ctx, request)
	if err != nil {
		return order, err
	}
	var charge uint64
	if !ctx.GetJSON("charge/"+order.ID, &charge) {
		return order, fmt.Errorf("order %s is no longer pending", order.ID)
	}
	ctx.CancelMessage(charge)
	return order, nil
}

func onAnswer(ctx *lockstep.Context, answer lockstep.Answer) error {
	kind, id, _ := strings.Cut(answer.Tag, "/")
	var order Order
	ctx.GetJSON("order/"+id, &order)
	switch {
	case kind == "refund" && answer.OK():
		order.Status = "refunded"
	case kind == "refund":
		// Even after a 404, the charge may still arrive. A person must then look at the provider's books.
		order.Status = "unresolved"
	case answer.OK():
		order.Status = "paid"
	case answer.Uncertain:
		// The provider may have charged before the delivery failed, or before it sent a redirect.
		order.Status = "refunding"
		ctx.Send("payments", lockstep.Message{Path: "/refunds", JSON: map[string]string{"order": id}, Tag: "refund/" + id})
	case answer.Status == 0:
		order.Status = "expired"
	default:
		order.Status = "declined"
	}
	if kind == "charge" && !answer.OK() {
		stock := load(ctx, order.Item)
		ctx.PutJSON("stock/"+order.Item, Stock{stock.Available + order.Quantity, stock.Price})
	}
	ctx.Delete("charge/" + id)
	save(ctx, order)
	return nil
}

func stock(ctx *lockstep.Context, request struct {
	Item string `json:"item" lockstep:"required"`
}) (Stock, error) {
	return load(ctx, request.Item), nil
}

func status(ctx *lockstep.Context, request OrderID) (order Order, _ error) {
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
