// Command network has the two helpers of tests/bench/network.
//
//	network links HOSTS ROUND_TRIP_MS MBIT   joins tun devices by links with a delay and a rate
//	network load OPTION…                     sends calls to etcd's API with etcd's client, on one connection
package main

import (
	"errors"
	"fmt"
	"os"
)

func main() {
	err := errors.New("expected the subcommand links or load")
	if len(os.Args) > 1 {
		switch os.Args[1] {
		case "links":
			err = links(os.Args[2:])
		case "load":
			err = load(os.Args[2:])
		}
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "network:", err)
		os.Exit(1)
	}
}
