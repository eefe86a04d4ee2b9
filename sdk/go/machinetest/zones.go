package machinetest

// This file gives tests the time zones of a component, whatever computer runs them.

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
	_ "time/tzdata" // For a computer that has neither Go nor zones.
)

func init() {
	time.Local = time.UTC
	// A component has the zones of the Go release, but package time would prefer those of the computer.
	if root, err := exec.Command("go", "env", "GOROOT").Output(); err == nil {
		_ = os.Setenv("ZONEINFO", filepath.Join(strings.TrimSpace(string(root)), "lib", "time", "zoneinfo.zip"))
	}
}
