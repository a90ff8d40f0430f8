// Scenarios of the official Go client and its administration client, each judged by exact counts and order.
//
//	e2e SERVICE_URL ADMIN_URL [SCENARIO...]
//
// runs the named ones, or all. Prints a line for each; the exit code is 1 if any failed.
package main

import (
	"fmt"
	"io"
	"os"
	"time"

	"github.com/apache/pulsar-client-go/pulsar"
	"github.com/apache/pulsar-client-go/pulsar/log"
	"github.com/apache/pulsar-client-go/pulsaradmin"
	"github.com/sirupsen/logrus"
)

// world is what a scenario needs from outside. Producers have clients of their own, so that they do not share a connection.
type world struct {
	client    pulsar.Client
	producing [2]pulsar.Client
	admin     pulsaradmin.Client
	adminURL  string
}

type scenario struct {
	name string
	run  func(*world) error
}

var scenarios = []scenario{
	{"administration", administration},
	{"subscription-types", everySubscriptionType},
	{"receiver-queues", receiverQueues},
	{"compression", compression},
	{"chunks", chunks},
	{"partitions", partitions},
	{"patterns", patterns},
	{"redelivery", redelivery},
	{"reader", reader},
	{"seek", seek},
	{"unloads", unloads},
	{"schemas", schemas},
	{"scalable", scalable},
	{"terraform", terraform},
}

func main() {
	if len(os.Args) < 3 {
		fmt.Fprintln(os.Stderr, "usage: e2e SERVICE_URL ADMIN_URL [SCENARIO...]")
		os.Exit(2)
	}
	if err := runAll(os.Args[1], os.Args[2], os.Args[3:]); err != nil {
		fmt.Println("FAILED", err)
		os.Exit(1)
	}
}

func runAll(serviceURL, adminURL string, named []string) error {
	w := &world{adminURL: adminURL}
	var err error
	if w.admin, err = pulsaradmin.NewClient(&pulsaradmin.Config{WebServiceURL: adminURL}); err != nil {
		return err
	}
	clients := []*pulsar.Client{&w.client, &w.producing[0], &w.producing[1]}
	for _, client := range clients {
		if *client, err = newClient(serviceURL); err != nil {
			return err
		}
		defer (*client).Close()
	}
	failed := 0
	for _, each := range scenarios {
		if len(named) > 0 && !contains(named, each.name) {
			continue
		}
		started := time.Now()
		if err := each.run(w); err != nil {
			failed++
			fmt.Printf("FAILED %s: %v\n", each.name, err)
			continue
		}
		fmt.Printf("ok %s %.1f s\n", each.name, time.Since(started).Seconds())
	}
	if failed > 0 {
		return fmt.Errorf("%d scenarios", failed)
	}
	return nil
}

func newClient(serviceURL string) (pulsar.Client, error) {
	quiet := logrus.New()
	quiet.SetOutput(io.Discard)
	return pulsar.NewClient(pulsar.ClientOptions{URL: serviceURL, Logger: log.NewLoggerWithLogrus(quiet)})
}

func contains(names []string, name string) bool {
	for _, each := range names {
		if each == name {
			return true
		}
	}
	return false
}
