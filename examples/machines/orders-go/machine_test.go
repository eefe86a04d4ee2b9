package main

import (
	"strings"
	"testing"
	"time"

	"lockstep.dev/lockstep"
	"lockstep.dev/lockstep/machinetest"
)

// withOrder returns a service in which Ann has ordered two of ten teas, and the message that charges her.
func withOrder(t *testing.T) (*machinetest.Service, machinetest.Message) {
	shop := machinetest.StartApplication(t, machine, "payments")
	expect(t, shop.Call, `{"restock":{"item":"tea","quantity":10,"price":3}}`, `"available":10`)
	shop.Caller = lockstep.Caller{Name: "ann", Role: lockstep.RoleWrite}
	expect(t, shop.Call, `{"order":{"id":"1","item":"tea","quantity":2}}`, `"pending"`)
	return shop, shop.Messages()[0]
}

func expect(t *testing.T, send func(string) (string, error), request, part string) {
	t.Helper()
	if reply, err := send(request); !strings.Contains(reply, part) {
		t.Fatalf("got %s, %v", reply, err)
	}
}

func TestChargePaysTheOrder(t *testing.T) {
	shop, charge := withOrder(t)
	if err := shop.Answer(charge.ID, 200, ""); err != nil || string(charge.Body) != `{"order":"1","amount":6}` {
		t.Fatalf("got %s, %v", charge.Body, err)
	}
	expect(t, shop.Query, `{"status":{"id":"1"}}`, `"paid"`)
}

func TestOrderThatNeverReachedTheProviderExpiresWithoutARefund(t *testing.T) {
	shop, _ := withOrder(t)
	if err := shop.Advance(time.Minute); err != nil || len(shop.Messages()) > 0 {
		t.Fatalf("got %v, %v", shop.Messages(), err)
	}
	expect(t, shop.Query, `{"status":{"id":"1"}}`, `"expired"`)
	expect(t, shop.Query, `{"stock":{"item":"tea"}}`, `"available":10`)
}

func TestRefusalAfterALostResponseIsRefunded(t *testing.T) {
	for refund, status := range map[int]string{200: `"refunded"`, 404: `"unresolved"`} {
		shop, charge := withOrder(t)
		shop.LoseResponse(charge.ID)
		if err := shop.Answer(charge.ID, 403, ""); err != nil || shop.Messages()[0].Path != "/refunds" {
			t.Fatalf("got %v, %v", shop.Messages(), err)
		}
		if err := shop.Answer(shop.Messages()[0].ID, refund, ""); err != nil {
			t.Fatal(err)
		}
		expect(t, shop.Query, `{"status":{"id":"1"}}`, status)
	}
}

func TestCancellationComesTooLateForARunningCharge(t *testing.T) {
	shop, charge := withOrder(t)
	shop.BeginAttempt(charge.ID)
	expect(t, shop.Call, `{"cancel":{"id":"1"}}`, `"pending"`)
	if err := shop.Answer(charge.ID, 200, ""); err != nil {
		t.Fatal(err)
	}
	expect(t, shop.Query, `{"status":{"id":"1"}}`, `"paid"`)
}

func TestRequestNeedsItsFields(t *testing.T) {
	shop, _ := withOrder(t)
	if reply, err := shop.Query(`{"stock":{}}`); err == nil || !strings.Contains(err.Error(), "item is missing") {
		t.Fatalf("got %s, %v", reply, err)
	}
}

func TestCustomerCannotSeeAnothersOrder(t *testing.T) {
	shop, _ := withOrder(t)
	shop.Caller.Name = "bob"
	if reply, err := shop.Query(`{"status":{"id":"1"}}`); err == nil {
		t.Fatalf("got %s", reply)
	}
}
