// Runs the Consul discovery of Prometheus 3 without the rest of Prometheus.
//
// The argument is a YAML map from job names to entries of consul_sd_configs. Each update of a group of targets is
// printed as a line of JSON; errors of the discovery go to stderr.
package main

import (
	"context"
	"encoding/json"
	"log"
	"log/slog"
	"os"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/discovery/consul"
	"github.com/prometheus/prometheus/discovery/targetgroup"
	"go.yaml.in/yaml/v2"
)

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: discover JOBS")
	}
	var jobs map[string]*consul.SDConfig
	check(yaml.UnmarshalStrict([]byte(os.Args[1]), &jobs))
	lines := make(chan map[string]any)
	for job, config := range jobs {
		go discover(job, config, lines)
	}
	for line := range lines {
		check(json.NewEncoder(os.Stdout).Encode(line))
	}
}

func discover(job string, config *consul.SDConfig, lines chan<- map[string]any) {
	metrics := config.NewDiscovererMetrics(prometheus.NewRegistry(), nil)
	discovery, err := consul.NewDiscovery(config, slog.With("job", job), metrics)
	check(err)
	updates := make(chan []*targetgroup.Group)
	go discovery.Run(context.Background(), updates)
	for groups := range updates {
		for _, group := range groups {
			lines <- map[string]any{"job": job, "service": group.Source, "labels": group.Labels, "targets": group.Targets}
		}
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
