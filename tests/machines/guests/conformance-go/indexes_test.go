package main

import (
	"strings"
	"testing"
	"time"

	"lockstep.dev/lockstep"
	"lockstep.dev/lockstep/machinetest"
)

// As text, 00:00:00.5Z comes before 00:00:00Z, so such a search would miss records.
func TestTimeIsNoBoundOfASearch(t *testing.T) {
	service := machinetest.Start(t, lockstep.Machine{Query: func(ctx *lockstep.Context, _ []byte) ([]byte, error) {
		lockstep.SearchJSON[any](ctx, "day", lockstep.Search{GTE: time.Unix(0, 0)})
		return nil, nil
	}})
	if _, err := service.Query(""); err == nil || !strings.Contains(err.Error(), "UnixMilli") {
		t.Errorf("got %v", err)
	}
}
