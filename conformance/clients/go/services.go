package main

import (
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"
	"github.com/hashicorp/consul/api/watch"
)

// register adds a passing instance and waits until the catalog has it.
func register(name, id string, tags ...string) {
	check(client.Agent().ServiceRegisterOpts(&api.AgentServiceRegistration{
		Name: name, ID: id, Tags: tags, Port: 80, Meta: map[string]string{"id": id},
		Weights: &api.AgentWeights{Passing: 7, Warning: 2},
		Check:   &api.AgentServiceCheck{TTL: "1h", Status: api.HealthPassing},
	}, api.ServiceRegisterOpts{ReplaceExistingChecks: true}))
	eventually(id+" is found by a filter", passing(name, &api.QueryOptions{Filter: "Service.Meta.id == " + id}), id)
}

func setStatus(id, status string) { check(client.Agent().UpdateTTL("service:"+id, "set", status)) }

func ids(entries []*api.ServiceEntry) string {
	var found []string
	for _, entry := range entries {
		found = append(found, entry.Service.ID)
	}
	slices.Sort(found)
	return strings.Join(found, " ")
}

func passing(name string, options *api.QueryOptions, tags ...string) func() string {
	return func() string { return ids(body(client.Health().ServiceMultipleTags(name, tags, true, options))) }
}

func services() {
	agent := client.Agent()
	register("web", "web1", "blue", "v1")
	register("web", "web2", "blue")
	equal("weights", body(agent.Service("web1", nil)).Weights, api.AgentWeights{Passing: 7, Warning: 2})
	equal("by several tags", passing("web", nil, "blue", "v1")(), "web1")
	equal("the agent's by filter", len(must(agent.ServicesWithFilter("v1 in Tags"))), 1)
	cached := passing("web", &api.QueryOptions{UseCache: true})
	eventually("from the cache", cached, "web1 web2")
	setStatus("web1", api.HealthWarning)
	equal("the agent's view of health", body(agent.AgentHealthServiceByID("web1")), api.HealthWarning)
	eventually("the cache follows", cached, "web2")
	check(agent.EnableServiceMaintenance("web2", "upgrade"))
	eventually("maintenance", passing("web", nil), "")
	check(agent.DisableServiceMaintenance("web2"))
	eventually("after maintenance", passing("web", nil), "web2")
	check(agent.CheckRegister(&api.AgentCheckRegistration{Name: "disk", ServiceID: "web1", AgentServiceCheck: api.AgentServiceCheck{TTL: "1h"}}))
	equal("a new check is critical", must(agent.Checks())["disk"].Status, api.HealthCritical)
	check(agent.ServiceDeregister("web1"))
	equal("checks go with their service", must(agent.Checks())["disk"], nil)

	proxy := &api.AgentServiceConnectProxyConfig{
		DestinationServiceName: "web", Upstreams: []api.Upstream{{DestinationName: "db", LocalBindPort: 5432}},
	}
	check(agent.ServiceRegister(&api.AgentServiceRegistration{Kind: api.ServiceKindConnectProxy, Name: "proxy", Port: 81, Proxy: proxy}))
	eventually("a proxy", func() string { return ids(body(client.Health().Connect("web", "", true, nil))) }, "proxy")
}

func catalog() {
	catalog, labels := client.Catalog(), map[string]string{"external": "yes"}
	must(catalog.Register(&api.CatalogRegistration{
		Node: "external", Address: "127.0.0.2", NodeMeta: labels,
		Service: &api.AgentService{ID: "db1", Service: "db", Tags: []string{"main"}, Port: 5432},
		Check:   &api.AgentCheck{CheckID: "up", Name: "up", ServiceID: "db1", Status: api.HealthPassing},
	}, nil))
	equal("datacenters", must(catalog.Datacenters()), []string{"dc1"})
	equal("services by node metadata", body(catalog.Services(&api.QueryOptions{NodeMeta: labels})), map[string][]string{"db": {"main"}})
	equal("a service", body(catalog.Service("db", "main", nil))[0].ServicePort, 5432)
	equal("services of a node", body(catalog.NodeServiceList("external", nil)).Services[0].ID, "db1")

	read := body(client.Health().Service("db", "", false, nil))[0]
	read.Checks[0].Status = api.HealthCritical
	must(catalog.Register(&api.CatalogRegistration{Node: "external", SkipNodeUpdate: true, Service: read.Service, Checks: read.Checks}, nil))
	equal("what was read can be written back", body(client.Health().Checks("db", nil)).AggregatedStatus(), api.HealthCritical)
	must(catalog.Deregister(&api.CatalogDeregistration{Node: "external"}, nil))
	equal("deregister", len(body(catalog.Service("db", "", nil))), 0)
}

// follow runs a watch plan. It returns a function that waits for the next result, and one that stops the plan.
func follow[T any](parameters map[string]any) (func() T, func()) {
	plan, results := must(watch.Parse(parameters)), make(chan T, 100)
	plan.Handler = func(_ uint64, result any) { results <- result.(T) }
	go func() { check(plan.RunWithClientAndHclog(client, nil)) }()
	return func() T { return receive(results) }, plan.Stop
}

func watches() {
	instances, stop := follow[[]*api.ServiceEntry](map[string]any{"type": "service", "service": "cart", "passingonly": true})
	defer stop()
	checks, stop := follow[[]*api.HealthCheck](map[string]any{"type": "checks", "state": "critical", "filter": "ServiceName == cart"})
	defer stop()
	healthy, critical := func() string { return ids(instances()) }, func() int { return len(checks()) }
	equal("no instance at first", healthy(), "")
	equal("no critical check at first", critical(), 0)
	register("cart", "cart1")
	eventually("an instance appears", healthy, "cart1")
	setStatus("cart1", api.HealthCritical)
	eventually("it fails", healthy, "")
	eventually("its check is critical", critical, 1)
	setStatus("cart1", api.HealthPassing)
	eventually("it recovers", healthy, "cart1")
	check(client.Agent().ServiceDeregister("cart1"))
	eventually("it is deregistered", healthy, "")

	events, stop := follow[[]*api.UserEvent](map[string]any{"type": "event", "name": "deploy"})
	defer stop()
	equal("no event at first", len(events()), 0)
	id := body(client.Event().Fire(&api.UserEvent{Name: "deploy"}, nil))
	equal("an event", events()[0].ID, id)
}

func queries() {
	queries := client.PreparedQuery()
	register("pay", "pay1", "old")
	register("pay", "pay2")
	query := &api.PreparedQueryDefinition{Name: "payments", Service: api.ServiceQuery{Service: "pay", Near: "_agent"}}
	id := body(queries.Create(query, nil))
	equal("execute by ID", len(body(queries.Execute(id, nil)).Nodes), 2)
	query = body(queries.Get(id, nil))[0]
	query.Service.Tags = []string{"!old"}
	must(queries.Update(query, nil))
	found := body(queries.Execute("payments", nil)).Nodes
	note("execute by name after an update", len(found) == 1 && found[0].Service.ID == "pay2", found)
	body(queries.Create(&api.PreparedQueryDefinition{
		Name: "any-", Template: api.QueryTemplate{Type: "name_prefix_match"}, Service: api.ServiceQuery{Service: "${name.suffix}"},
	}, nil))
	equal("a template", body(queries.Execute("any-pay", nil)).Service, "pay")
	equal("list", len(body(queries.List(nil))), 2)
	must(queries.Delete(id, nil))
	refused("delete", failure(queries.Execute(id, nil)), "404")
}

func failoverTargets() {
	failover := api.QueryFailoverOptions{Targets: []api.QueryFailoverTarget{{Datacenter: "dc2"}}}
	query := &api.PreparedQueryDefinition{Name: "anywhere", Service: api.ServiceQuery{Service: "pay", Failover: failover}}
	id := body(client.PreparedQuery().Create(query, nil))
	equal("failover targets", body(client.PreparedQuery().Get(id, nil))[0].Service.Failover.Targets, failover.Targets)
}

func laterServices() {
	agent := client.Agent()
	ports := api.ServicePorts{{Name: "http", Port: 80, Default: true}, {Name: "admin", Port: 81}}
	locality := &api.Locality{Region: "north", Zone: "a"}
	check(agent.ServiceRegister(&api.AgentServiceRegistration{Name: "multi", Ports: ports, Locality: locality}))
	eventually("one with named ports", passing("multi", &api.QueryOptions{MergeCentralConfig: true}), "multi")
	found := body(client.Health().Service("multi", "", false, nil))[0].Service
	equal("its ports", found.Ports, ports)
	equal("its locality", found.Locality, locality)
	streamed := &api.QueryOptions{UseCache: true}
	eventually("it reaches the cache", passing("multi", streamed), "multi")
	equal("its ports in the cache", body(client.Health().Service("multi", "", true, streamed))[0].Service.Ports, ports)
	equal("names by filter", len(body(client.Catalog().Services(&api.QueryOptions{Filter: "ServiceName == multi"}))), 1)
	refused("an unknown check", agent.UpdateTTL("none", "", api.HealthPassing), "404")
	refused("an unknown service", agent.ServiceDeregister("none"), "404")
}
