//go:build go1.25

package machinetest

import "testing/synctest"

// Package synctest is the only way to set the clock of package time. Go 1.24 lacks it.
func init() { inBubble, waitInBubble = synctest.Test, synctest.Wait }
