package main

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"lockstep.dev/lockstep"
	"lockstep.dev/lockstep/machinetest"
)

func TestPackageTimeFollowsTheService(t *testing.T) {
	service := machinetest.Start(t, lockstep.Machine{Query: func(*lockstep.Context, []byte) ([]byte, error) {
		defer time.Sleep(time.Hour)
		return time.Now().MarshalText()
	}})
	for _, expected := range []string{"2030-01-01T00:01:00Z", "2030-01-01T00:02:00Z"} {
		if err := service.Advance(time.Minute); err != nil {
			t.Fatal(err)
		}
		if reply, err := service.Query(""); reply != expected {
			t.Fatal(reply, err)
		}
	}
}

func TestWorkEndsWithItsCallInSimulatedTime(t *testing.T) {
	for name, expected := range map[string]string{
		"joined": "3 <nil> 3", "detached": "null <nil> 2", "timeout": "null <nil> 0", "nan": "trapped: panic",
		"blocked": "unfinished work", "sleeping": "unfinished work", "after": "time.AfterFunc", "endless": "unfinished work",
	} {
		service := machinetest.Start(t, machine)
		reply, err := service.Call(`{"case":{"name":"` + name + `"}}`)
		if got := fmt.Sprintln(reply, err, len(service.Events)); !strings.Contains(got, expected) {
			t.Errorf("%s: got %s", name, got)
		}
	}
}
