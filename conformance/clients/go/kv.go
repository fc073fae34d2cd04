package main

import (
	"fmt"

	"github.com/hashicorp/consul/api"
)

func put(key, value string) { must(client.KV().Put(&api.KVPair{Key: key, Value: []byte(value)}, nil)) }

func get(key string) *api.KVPair { return body(client.KV().Get(key, nil)) }

func keys() {
	kv := client.KV()
	equal("a missing key", get("kv/none"), nil)
	must(kv.Put(&api.KVPair{Key: "kv/a ü?", Value: []byte{0, 255}, Flags: 1<<64 - 1}, nil))
	pair := get("kv/a ü?")
	equal("binary values", pair.Value, []byte{0, 255})
	equal("flags of 64 bits", pair.Flags, 1<<64-1)
	pair.Value = []byte("new")
	equal("check-and-set", body(kv.CAS(pair, nil)), true)
	equal("check-and-set with an old index", body(kv.CAS(pair, nil)), false)
	equal("delete with an old index", body(kv.DeleteCAS(pair, nil)), false)
	put("kv/b/c", "1")
	equal("keys up to a separator", body(kv.Keys("kv/", "/", nil)), []string{"kv/a ü?", "kv/b/"})
	equal("a consistent list", len(body(kv.List("kv/", &api.QueryOptions{RequireConsistent: true}))), 2)

	after := &api.QueryOptions{WaitIndex: meta(kv.Get("kv/b/c", nil)).LastIndex}
	changed := background(func() (*api.KVPair, error) {
		pair, _, err := kv.Get("kv/b/c", after)
		return pair, err
	})
	put("kv/b/c", "2")
	equal("a blocking read", string(changed().Value), "2")
	must(kv.DeleteTree("kv/", nil))
	equal("delete a tree", len(body(kv.List("kv/", nil))), 0)
}

func keyOp(verb api.KVOp, key string) *api.TxnOp {
	return &api.TxnOp{KV: &api.KVTxnOp{Verb: verb, Key: key, Value: []byte("v")}}
}

func transact(ops ...*api.TxnOp) *api.TxnResponse {
	_, response, _, err := client.Txn().Txn(ops, nil)
	abortOn(err)
	return response
}

func transactions() {
	done := transact(keyOp(api.KVSet, "txn/a"), keyOp(api.KVGet, "txn/a"))
	equal("reads its own write", string(done.Results[1].KV.Value), "v")
	done = transact(keyOp(api.KVSet, "txn/b"), keyOp(api.KVCheckNotExists, "txn/a"))
	equal("names the operation that failed", done.Errors[0].OpIndex, 1)
	equal("is rolled back", get("txn/b"), nil)

	host := api.Node{Node: "txn", Address: "127.0.0.2"}
	service := api.AgentService{ID: "txn1", Service: "txn", Port: 80}
	health := api.HealthCheck{Node: "txn", CheckID: "up", Name: "up", ServiceID: "txn1", Status: api.HealthWarning}
	health.Definition.IntervalDuration = timeout
	transact(
		&api.TxnOp{Node: &api.NodeTxnOp{Verb: api.NodeSet, Node: host}},
		&api.TxnOp{Service: &api.ServiceTxnOp{Verb: api.ServiceSet, Node: "txn", Service: service}},
		&api.TxnOp{Check: &api.CheckTxnOp{Verb: api.CheckSet, Check: health}},
	)
	found := body(client.Health().Service("txn", "", false, nil))[0]
	equal("a node, a service and a check", found.Checks.AggregatedStatus(), api.HealthWarning)
	equal("durations of the check", found.Checks[0].Definition.IntervalDuration, timeout)
	transact(&api.TxnOp{Node: &api.NodeTxnOp{Verb: api.NodeDeleteCAS, Node: *found.Node}})
	equal("deletes the node as it was read", body(client.Catalog().Node("txn", nil)), nil)
}

func laterTransactions() {
	equal("get-or-empty", transact(keyOp(api.KVGetOrEmpty, "txn/none")).Results[0].KV.Key, "txn/none")
	var ops api.TxnOps
	for number := range 129 {
		ops = append(ops, keyOp(api.KVSet, fmt.Sprint("txn/", number)))
	}
	equal("128 operations", len(transact(ops[:128]...).Results), 128)
	_, _, _, err := client.Txn().Txn(ops, nil)
	refused("129 operations", err, "too many operations")
}
