// A function that follows the contract between a worker and Pulsar's Go SDK, which it does not use.
//
// It copies each message to its output. "secret" yields the variable "password". The first "fail" is treated as the SDK
// treats an error: the message is nacked and the process ends.
package main

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"strings"
	"sync/atomic"

	"github.com/apache/pulsar-client-go/pulsar"
	pulsarlog "github.com/apache/pulsar-client-go/pulsar/log"
)

type configuration struct {
	ServiceURL   string            `json:"pulsarServiceURL"`
	Port         int               `json:"port"`
	Subscription string            `json:"subscriptionName"`
	Position     int               `json:"subscriptionPosition"`
	Inputs       map[string]string `json:"sourceInputSpecs"`
	Output       string            `json:"sinkSpecsTopic"`
}

var received, processed atomic.Uint64

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// serveControl answers the gRPC calls of proto.InstanceControl.
func serveControl(port int) {
	server := http.Server{Protocols: new(http.Protocols), Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var message []byte
		if strings.HasSuffix(r.URL.Path, "/GetFunctionStatus") {
			for field, value := range map[uint64]uint64{1: 1, 5: processed.Load(), 17: received.Load()} {
				message = binary.AppendUvarint(binary.AppendUvarint(message, field<<3), value)
			}
		}
		w.Header().Set("Content-Type", "application/grpc")
		w.Write(append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message...))
		w.Header().Set(http.TrailerPrefix+"Grpc-Status", "0")
		w.(http.Flusher).Flush()
	})}
	server.Protocols.SetUnencryptedHTTP2(true)
	log.Fatal(server.Serve(must(net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port)))))
}

func main() {
	text := flag.String("instance-conf", "", "the configuration, in JSON")
	flag.Parse()
	var conf configuration
	must(0, json.Unmarshal([]byte(*text), &conf))
	must(0, os.Chdir(".."))
	client := must(pulsar.NewClient(pulsar.ClientOptions{URL: conf.ServiceURL, Logger: pulsarlog.DefaultNopLogger()}))
	producer := must(client.CreateProducer(pulsar.ProducerOptions{Topic: conf.Output, CompressionType: pulsar.LZ4, SendTimeout: -1}))
	options := pulsar.ConsumerOptions{SubscriptionName: conf.Subscription, Type: pulsar.Shared}
	options.SubscriptionInitialPosition = pulsar.SubscriptionInitialPosition(conf.Position)
	for topic := range conf.Inputs {
		options.Topics = append(options.Topics, topic)
	}
	consumer := must(client.Subscribe(options))
	go serveControl(conf.Port)
	for input := range consumer.Chan() {
		received.Add(1)
		payload := input.Payload()
		switch text := string(payload); {
		case text == "secret":
			payload = []byte(os.Getenv("password"))
		case text == "fail" && !isRepeated(client, conf.Output+"-failures"):
			consumer.Nack(input)
			log.Fatal("the function returned an error")
		}
		processed.Add(1)
		producer.SendAsync(context.Background(), &pulsar.ProducerMessage{Payload: payload}, func(_ pulsar.MessageID, _ *pulsar.ProducerMessage, err error) {
			must(0, err)
			must(0, consumer.Ack(input))
		})
	}
}

// isRepeated tells whether it was called before with this topic, by any process.
func isRepeated(client pulsar.Client, topic string) bool {
	id := must(must(client.CreateProducer(pulsar.ProducerOptions{Topic: topic})).Send(context.Background(), &pulsar.ProducerMessage{Payload: []byte{1}}))
	return id.EntryID() > 0
}
