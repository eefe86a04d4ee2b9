package main

import (
	"bufio"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"lockstep.dev/lockstep/machinetest"
)

// main runs the commands of a scenario on the SDK's test host, and prints what they do.
func main() {
	service := machinetest.New(machine)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		fmt.Println(">", lines.Text())
		var reply string
		var err error
		command, argument, _ := strings.Cut(lines.Text(), " ")
		switch command {
		case "call":
			reply, err = service.Call(argument)
		case "query":
			reply, err = service.Query(argument)
		default:
			err = service.Advance(time.Duration(number(argument)) * time.Millisecond)
		}
		var failure *machinetest.Failure
		if errors.As(err, &failure) {
			fmt.Println(failure.Code, failure.Detail)
		} else if command != "advance" {
			fmt.Println("reply", reply)
		}
		for _, event := range service.Events {
			fmt.Println("event", event.Topic, event.Payload)
		}
		for _, line := range service.Logs {
			fmt.Println("log", line)
		}
		service.Events, service.Logs = nil, nil
	}
}
