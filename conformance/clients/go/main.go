// Drives an agent with Consul's Go client and reports each step as a line of JSON.
//
// Usage: drive, with CONSUL_HTTP_ADDR and a management token in CONSUL_HTTP_TOKEN. ../go_client.py starts the cluster
// and sets the other variables that it expects.
//
// `drive hold KEY` only holds a lock, and prints "held" and then "lost".
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"os"
	"reflect"
	"runtime"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"
)

// timeout bounds every wait. Blocking queries wait longer, so a missed wake-up fails its step.
const timeout = 60 * time.Second

var (
	client *api.Client
	node   string // of the agent that is asked
	area   string // the prefix of the current steps
)

func main() {
	if len(os.Args) == 3 && os.Args[1] == "hold" {
		hold(os.Args[2])
		return
	}
	if len(os.Args) != 1 {
		log.Fatal("usage: drive [hold KEY]")
	}
	client = must(api.NewClient(api.DefaultConfig()))
	node = must(client.Agent().NodeName())
	run("kv", keys)
	run("txn", transactions)
	run("session", sessions)
	run("lock", locks)
	run("semaphore", semaphores)
	run("service", services)
	run("catalog", catalog)
	run("watch", watches)
	run("query", queries)
	run("acl", acls)
	run("operator", operator)
	run("txn", laterTransactions)
	run("service", laterServices)
	run("session", sessionChecks)
	run("query", failoverTargets)
	run("acl", laterACLs)
	run("operator", laterOperator)
}

// hold takes a lock with the default options, which never retry the query that watches it.
func hold(key string) {
	lock := must(must(api.NewClient(api.DefaultConfig())).LockKey(key))
	lost := must(lock.Lock(nil))
	fmt.Println("held")
	<-lost
	fmt.Println("lost")
}

// run reports an unexpected error as a failed step, so that the other areas still run.
func run(name string, steps func()) {
	area = name
	defer func() {
		if problem := recover(); problem != nil {
			note("the steps reached their end", false, problem)
		}
	}()
	steps()
}

func note(step string, good bool, detail any) {
	report := map[string]any{"step": area + ": " + step, "good": good, "detail": fmt.Sprintf("%+v", detail)}
	check(json.NewEncoder(os.Stdout).Encode(report))
}

func equal[T any](step string, found, wanted T) {
	note(step, reflect.DeepEqual(found, wanted), fmt.Sprintf("%+v is not %+v", found, wanted))
}

func refused(step string, err error, text string) {
	note(step, err != nil && strings.Contains(err.Error(), text), err)
}

func eventually[T any](step string, look func() T, wanted T) {
	found := look()
	for end := time.Now().Add(timeout); !reflect.DeepEqual(found, wanted) && time.Now().Before(end); found = look() {
		time.Sleep(100 * time.Millisecond)
	}
	equal(step, found, wanted)
}

// background starts a call that blocks. The result is a function that waits for its value.
func background[T any](call func() (T, error)) func() T {
	var value T
	done := make(chan error, 1)
	go func() {
		var err error
		value, err = call()
		done <- err
	}()
	return func() T {
		abortOn(receive(done))
		return value
	}
}

func receive[T any](channel <-chan T) (value T) {
	select {
	case value = <-channel:
	case <-time.After(timeout):
		abortOn(os.ErrDeadlineExceeded)
	}
	return value
}

func closed(channel <-chan struct{}) func() bool {
	return func() bool {
		select {
		case <-channel:
			return true
		default:
			return false
		}
	}
}

func abortOn(err error) {
	if err != nil {
		_, file, line, _ := runtime.Caller(2)
		panic(fmt.Sprintf("%s:%d: %v", file, line, err))
	}
}

func check(err error) { abortOn(err) }

func must[T any](value T, err error) T {
	abortOn(err)
	return value
}

// body, meta and failure each pick one of the three results of a call.
func body[T, M any](value T, _ M, err error) T {
	abortOn(err)
	return value
}

func meta[T, M any](_ T, value M, err error) M {
	abortOn(err)
	return value
}

func failure[T, M any](_ T, _ M, err error) error { return err }
