// Reads partition 0 of each topic with franz-go as far as it can, and prints the topic, its position and its lag.
// Arguments: bootstrap server, user, password, topics.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"
)

func main() {
	login, topics := plain.Auth{User: os.Args[2], Pass: os.Args[3]}, os.Args[4:]
	// The client has no call for its position, which follows the last record or marker.
	consumer, err := kgo.NewClient(kgo.SeedBrokers(os.Args[1]), kgo.SASL(login.AsMechanism()),
		kgo.ConsumeTopics(topics...), kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.KeepControlRecords())
	if err != nil {
		log.Fatal(err)
	}
	defer consumer.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	positions, ends := map[string]int64{}, map[string]int64{}
	isBehind := func(topic string) bool { return positions[topic] < max(ends[topic], 1) }
	for ctx.Err() == nil && slices.ContainsFunc(topics, isBehind) {
		consumer.PollFetches(ctx).EachPartition(func(fetched kgo.FetchTopicPartition) {
			for _, record := range fetched.Records {
				positions[fetched.Topic], ends[fetched.Topic] = record.Offset+1, fetched.HighWatermark
			}
		})
	}
	for _, topic := range topics {
		fmt.Println(topic, positions[topic], ends[topic]-positions[topic])
	}
}
