package main

import (
	"strings"
	"testing"
	"time"

	"lockstep.dev/lockstep"
	"lockstep.dev/lockstep/machinetest"
)

func TestTimerFailsWithoutHandler(t *testing.T) {
	service := machinetest.New(lockstep.Machine{Migrate: func(ctx *lockstep.Context) error {
		ctx.SetTimer("forgotten", time.Second)
		return nil
	}})
	if err := service.Advance(time.Second); err == nil || !strings.Contains(err.Error(), "no OnTimer handler") {
		t.Fatalf("got %v", err)
	}
}

func TestClockKeepsFractions(t *testing.T) {
	service := machinetest.New(machine)
	for range 10 {
		if err := service.Advance(100 * time.Microsecond); err != nil {
			t.Fatal(err)
		}
	}
	if reply, err := service.Query(`{"run":{"ops":["context"]}}`); reply != `["1 1893456000001 1"]` {
		t.Fatal(reply, err)
	}
}
