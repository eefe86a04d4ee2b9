package main

import (
	"testing"

	"lockstep.dev/lockstep"
	"lockstep.dev/lockstep/machinetest"
)

func TestFailureHasStatusAndBody(t *testing.T) {
	service := machinetest.StartApplication(t, application())
	for _, want := range []struct {
		caller lockstep.Caller
		ops    string
		status int
		body   string
	}{
		{machinetest.User("ada"), `"user","status 409 a"`, 409, `{"text":"a"}`},
		{machinetest.Guest(), `"reject a"`, 0, ""},
	} {
		service.Caller = want.caller
		_, err := service.Call(`{"anyone":{"ops":[` + want.ops + `]}}`)
		if status, body := err.(*machinetest.Failure).Status(); status != want.status || body != want.body {
			t.Errorf("%s: got %d %s", want.ops, status, body)
		}
	}
}

func TestSignatureMayBeBytes(t *testing.T) {
	service := machinetest.Start(t, lockstep.Machine{Query: func(ctx *lockstep.Context, key []byte) ([]byte, error) {
		if !ctx.VerifyHMAC(lockstep.SHA1, key, nil, string(ctx.HMAC(lockstep.SHA1, key, nil))) {
			return []byte("refused"), nil
		}
		return []byte("verified"), nil
	}})
	for key, want := range map[string]string{"k": "verified", "": "refused"} {
		if got, err := service.Query(key); got != want {
			t.Errorf("key %q: got %q, %v", key, got, err)
		}
	}
}
