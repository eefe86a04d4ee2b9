//go:build !wasip1

package main

import (
	"bufio"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"lockstep.dev/lockstep"
	"lockstep.dev/lockstep/machinetest"
)

// main runs the commands of a scenario on the SDK's test host, and prints what they do.
func main() {
	service := machinetest.StartApplication(nil, application(), "payments", "mail")
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		fmt.Println(">", lines.Text())
		var failure *machinetest.Failure
		if errors.As(execute(service, lines.Text()), &failure) {
			fmt.Println(failure.Code, failure.Detail)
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

func execute(service *machinetest.Service, line string) error {
	command, argument, _ := strings.Cut(line, " ")
	first, rest, _ := strings.Cut(argument, " ")
	switch command {
	case "call":
		return printReply(service.Call(argument))
	case "query":
		return printReply(service.Query(argument))
	case "advance":
		return service.Advance(time.Duration(number(argument)) * time.Millisecond)
	case "as":
		service.Caller = lockstep.Caller{Name: rest, Role: lockstep.Role(first)}
		if id, claims, _ := strings.Cut(rest, " "); first == "user" {
			service.Caller.Name, service.Claims = id, nil
			return json.Unmarshal([]byte(cmp.Or(claims, "null")), &service.Claims)
		}
	case "schedules":
		for _, schedule := range service.Schedules() {
			fmt.Println("schedule", schedule.Name, schedule.Cron, schedule.Zone)
		}
	case "fire":
		return service.FireSchedule(first)
	case "messages":
		for _, message := range service.Messages() {
			head := strings.TrimSpace(message.Method + " " + message.Path)
			for name, value := range message.Headers {
				head += " " + strings.ToLower(name) + "=" + value
			}
			fmt.Println("message", message.ID, message.Destination, head, string(message.Body))
		}
	case "answer":
		status, body, _ := strings.Cut(rest, " ")
		return service.Answer(uint64(number(first)), number(status), body, [2]string{"x-mock", "yes"})
	case "fail":
		return service.Fail(uint64(number(first)), rest)
	case "unsent":
		return service.FailUnsent(uint64(number(first)), rest)
	case "lose":
		service.LoseResponse(uint64(number(first)))
	case "begin":
		service.BeginAttempt(uint64(number(first)))
	case "backfills":
		for _, name := range service.Backfills() {
			fmt.Println("backfill", name)
		}
	case "describe":
		all := application()
		fmt.Println("description", string(all.Describe()))
	default:
		panic(line)
	}
	return nil
}

func printReply(reply string, err error) error {
	if err == nil {
		fmt.Println("reply", reply)
	}
	return err
}
