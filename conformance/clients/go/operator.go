package main

import (
	"bytes"
	"context"
	"encoding/base64"
	"io"
	"os"
	"slices"
	"time"

	"github.com/hashicorp/consul/api"
)

// server returns the leader or a follower.
func server(leads bool) *api.RaftServer {
	servers := must(client.Operator().RaftGetConfiguration(nil)).Servers
	return servers[slices.IndexFunc(servers, func(one *api.RaftServer) bool { return one.Leader == leads })]
}

func operator() {
	operator := client.Operator()
	equal("raft's leader", server(true).Address, must(client.Status().Leader()))
	refused("removing an unknown peer", operator.RaftRemovePeerByID("none", nil), "not found")
	config := must(operator.AutopilotGetConfiguration(nil))
	config.LastContactThreshold = api.NewReadableDuration(time.Minute)
	equal("autopilot: check-and-set", must(operator.AutopilotCASConfiguration(config, nil)), true)
	equal("autopilot: an old index", must(operator.AutopilotCASConfiguration(config, nil)), false)
	equal("autopilot: durations", must(operator.AutopilotGetConfiguration(nil)).LastContactThreshold.Duration(), time.Minute)
	eventually("autopilot: health", func() bool { return must(operator.AutopilotServerHealth(nil)).Healthy }, true)
	eventually("autopilot: state", func() string { return must(operator.AutopilotState(nil)).Leader }, server(true).ID)

	// Only servers take keyring operations.
	operator = must(api.NewClient(&api.Config{Address: os.Getenv("SERVER_HTTP_ADDR")})).Operator()
	// Gossip may miss a member, which the answer reports; an operator then asks again.
	key := base64.StdEncoding.EncodeToString(bytes.Repeat([]byte{7}, 32))
	eventually("keyring: install", func() error { return operator.KeyringInstall(key, nil) }, nil)
	eventually("keyring: every member has the key", func() bool {
		rings, err := operator.KeyringList(nil)
		return err == nil && rings[0].Keys[key] == rings[0].NumNodes
	}, true)

	put("snapshot", "before")
	stream := body(client.Snapshot().Save(nil))
	defer stream.Close()
	archive := must(io.ReadAll(stream))
	put("snapshot", "after")
	check(client.Snapshot().Restore(nil, bytes.NewReader(archive)))
	equal("a snapshot is restored", string(get("snapshot").Value), "before")
}

func laterOperator() {
	operator := client.Operator()
	equal("version", must(client.Agent().Version())["HumanVersion"], "1.22.0")
	equal("usage", body(operator.Usage(nil)).Usage["dc1"].ConnectServiceInstances["connect-proxy"], 1)
	equal("members by filter", len(must(client.Agent().MembersOpts(api.MembersOpts{Filter: "Tags.role == consul"}))), 2)
	equal("no peerings", len(body(client.Peerings().List(context.Background(), nil))), 0)
	equal("no exported services", len(body(client.ExportedServices(nil))), 0)
	eventually("raft's last index of a follower", func() bool { return server(false).LastIndex > 0 }, true)
	follower := server(false)
	equal("transfer of leadership", must(operator.RaftLeaderTransfer(follower.ID, nil)).Success, true)
	eventually("the named server leads", func() string { return must(client.Status().Leader()) }, follower.Address)
}
