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
