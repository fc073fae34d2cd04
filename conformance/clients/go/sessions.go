package main

import (
	"time"

	"github.com/hashicorp/consul/api"
)

// sessionTTL is for a session that is not renewed periodically. Locks and semaphores have their default TTL.
const sessionTTL = "600s"

func sessions() {
	session, kv := client.Session(), client.KV()
	wanted := &api.SessionEntry{TTL: sessionTTL, Behavior: api.SessionBehaviorDelete, LockDelay: 2 * time.Second}
	id := body(session.Create(wanted, nil))
	found := body(session.Info(id, nil))
	equal("lock delay", found.LockDelay, wanted.LockDelay)
	equal("depends on its node", found.NodeChecks, []string{"serfHealth"})
	equal("renew", body(session.Renew(id, nil)).TTL, sessionTTL)
	equal("by node", body(session.Node(node, nil)), []*api.SessionEntry{found})
	equal("acquire", body(kv.Acquire(&api.KVPair{Key: "held", Session: id}, nil)), true)

	other := body(session.CreateNoChecks(nil, nil))
	equal("without checks", len(body(session.Info(other, nil)).NodeChecks), 0)
	equal("another cannot acquire", body(kv.Acquire(&api.KVPair{Key: "held", Session: other}, nil)), false)
	must(session.Destroy(other, nil))
	must(session.Destroy(id, nil))
	equal("its key is deleted with it", get("held"), nil)
	equal("renew after the end", body(session.Renew(id, nil)), nil)

	register("worker", "worker")
	body(session.Create(&api.SessionEntry{ServiceChecks: []api.ServiceCheck{{ID: "service:worker"}}}, nil))
	setStatus("worker", api.HealthCritical)
	eventually("ends when its service fails", func() int { return len(body(session.List(nil))) }, 0)
}

func sessionChecks() {
	health := &api.HealthCheck{CheckID: "job", Name: "job", Type: "session", Status: api.HealthCritical}
	health.Definition.SessionName = "job"
	host := &api.CatalogRegistration{Node: "jobs", Address: "127.0.0.2", Checks: api.HealthChecks{health}}
	must(client.Catalog().Register(host, nil))
	status := func() string { return body(client.Health().Node("jobs", nil)).AggregatedStatus() }
	id := body(client.Session().Create(&api.SessionEntry{Node: "jobs", Name: "job", NodeChecks: []string{"job"}}, nil))
	equal("makes its check pass", status(), api.HealthPassing)
	must(client.Session().Destroy(id, nil))
	equal("makes its check fail at its end", status(), api.HealthCritical)
}

// A contender waits longer than its default of 15 s, which would hide a missed wake-up.
func locks() {
	contender := func(name string, once bool) *api.Lock {
		options := &api.LockOptions{Key: "leader", Value: []byte(name), LockWaitTime: 2 * timeout}
		if once {
			options.LockTryOnce, options.LockWaitTime = true, 100*time.Millisecond
		}
		return must(client.LockOpts(options))
	}
	first, second := contender("first", false), contender("second", false)
	must(first.Lock(nil))
	waiting := background(func() (<-chan struct{}, error) { return second.Lock(nil) })
	third := contender("third", true)
	equal("a single try fails while it is held", must(third.Lock(nil)), nil)
	equal("cannot be destroyed while it is held", third.Destroy(), api.ErrLockInUse)
	equal("the first holds it", string(get("leader").Value), "first")
	check(first.Unlock())
	lost := waiting()
	equal("passes to the one that waits", string(get("leader").Value), "second")
	equal("counts its holders", get("leader").LockIndex, 2)
	must(client.Session().Destroy(get("leader").Session, nil))
	eventually("the holder learns of its loss", closed(lost), true)
	check(first.Destroy())
	equal("destroy", get("leader"), nil)
}

func semaphores() {
	contender := func(limit int, once bool) *api.Semaphore {
		options := &api.SemaphoreOptions{Prefix: "slots", Limit: limit, SemaphoreWaitTime: 2 * timeout}
		if once {
			options.SemaphoreTryOnce, options.SemaphoreWaitTime = true, 100*time.Millisecond
		}
		return must(client.SemaphoreOpts(options))
	}
	first, second, third := contender(2, false), contender(2, false), contender(2, false)
	released, kept := must(first.Acquire(nil)), must(second.Acquire(nil))
	waiting := background(func() (<-chan struct{}, error) { return third.Acquire(nil) })
	equal("no slot beyond the limit", must(contender(2, true).Acquire(nil)), nil)
	_, err := contender(3, true).Acquire(nil)
	refused("another limit", err, "limit conflict")
	check(first.Release())
	equal("a slot passes to the one that waits", waiting() != nil, true)
	eventually("its former holder is told", closed(released), true)
	equal("the other keeps its slot", closed(kept)(), false)
	check(second.Release())
	check(third.Release())
	check(first.Destroy())
	equal("destroy", get("slots/.lock"), nil)
}
