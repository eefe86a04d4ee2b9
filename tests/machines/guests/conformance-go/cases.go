package main

// This file has the requests {"case":{"name":…}} of the scenarios.

import (
	"context"
	"errors"
	"iter"
	"math"
	"runtime"
	"strings"
	"time"

	"lockstep.dev/lockstep"
)

var (
	keptContext *lockstep.Context
	keptEntries iter.Seq2[string, []byte]
	keptCancel  func()
	jobs        = make(chan func(), 1)
)

func init() {
	go func() {
		for job := range jobs {
			job()
		}
	}()
}

func runCase(ctx *lockstep.Context, request struct{ Name string }) (reply any, err error) {
	nan := map[string][]float64{"prices": {1, math.NaN()}}
	credit := func() { ctx.Emit("credit", nil) }
	start := func(wait func()) {
		ctx.Emit("debit", nil)
		go func() { wait(); go credit() }()
	}
	name, rejects := strings.CutSuffix(request.Name, " and rejected")
	if rejects {
		err = errors.New("no")
	}
	switch name {
	case "nan":
		ctx.PutJSON("k", nan)
	case "nan reply":
		reply = nan
	case "nan event":
		ctx.EmitJSON("t", nan)
	case "keep":
		keptContext, keptEntries, err = ctx, ctx.Prefix(""), errors.New("kept")
	case "resume":
		keys(keptEntries)
	case "reuse":
		keptContext.Put("k", nil)
	case "joined":
		ctx.Emit("debit", nil)
		results := make(chan int)
		for n := range 2 {
			go func() { credit(); results <- n + 1 }()
		}
		reply = <-results + <-results
	case "detached":
		start(runtime.Gosched)
	case "detached write":
		go credit()
	case "blocked":
		start(func() { select {} })
	case "sleeping":
		start(func() { time.Sleep(time.Minute) })
	case "job":
		jobs <- credit
	case "slow job":
		jobs <- func() { time.Sleep(time.Second); time.Sleep(time.Second); credit() }
	case "blocked job":
		ctx.Emit("debit", nil)
		jobs <- func() { <-make(chan int); credit() }
	case "polling job":
		jobs <- func() {
			for keptCancel == nil {
				time.Sleep(time.Second)
			}
			credit()
		}
	case "last job":
		jobs <- runtime.Goexit
		start(func() { select {} })
	case "readers":
		ctx.Put("k", make([]byte, 500_000))
		for range 40 {
			go ctx.Get("k")
		}
	case "after":
		time.AfterFunc(time.Hour, func() { time.AfterFunc(time.Hour, credit) })
	case "endless":
		rearm()
	case "pull":
		next, _ := iter.Pull2(ctx.Prefix(""))
		next()
	case "timeout":
		_, keptCancel = context.WithTimeout(context.Background(), time.Second)
	case "finalizer":
		runtime.SetFinalizer(new([64]byte), func(*[64]byte) { credit() })
		runtime.AddCleanup(new([64]byte), func(int) { credit() }, 0)
	default:
		panic(name)
	}
	return reply, err
}

func rearm() { time.AfterFunc(time.Second, rearm) }
