package main

import (
	"strings"
	"testing"

	"lockstep.dev/lockstep/machinetest"
)

func TestTransferMovesMoney(t *testing.T) {
	bank := machinetest.Start(t, machine)
	reply, err := bank.Call(`{"transfer":{"from":"a","to":"b","amount":5}}`)
	if err != nil || reply != `{"from":95,"to":105}` {
		t.Fatalf("got %s, %v", reply, err)
	}
	if len(bank.Events) != 1 || bank.Events[0].Topic != "transfer" {
		t.Fatalf("got events %v", bank.Events)
	}
}

func TestFailedTransferChangesNothing(t *testing.T) {
	bank := machinetest.Start(t, machine)
	_, err := bank.Call(`{"transfer":{"from":"a","to":"nobody","amount":5}}`)
	if err == nil || !strings.Contains(err.Error(), "account nobody does not exist") {
		t.Fatalf("got error %v", err)
	}
	if reply, err := bank.Query(`{"total":{}}`); err != nil || reply != `{"total":200}` {
		t.Fatalf("got %s, %v", reply, err)
	}
}
