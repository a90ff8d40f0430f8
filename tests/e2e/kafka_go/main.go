// Creates a topic with franz-go, sends ten records, reads them in a group and prints them. Arguments: bootstrap server, topic.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	ctx, seeds, topic := context.Background(), kgo.SeedBrokers(os.Args[1]), os.Args[2]
	producer, err := kgo.NewClient(seeds)
	check(err)
	defer producer.Close()
	request := kmsg.NewPtrCreateTopicsRequest()
	request.Topics = []kmsg.CreateTopicsRequestTopic{{Topic: topic, NumPartitions: 1, ReplicationFactor: 1}}
	created, err := request.RequestWith(ctx, producer)
	check(err)
	check(kerr.ErrorForCode(created.Topics[0].ErrorCode))
	for number := range 10 {
		check(producer.ProduceSync(ctx, &kgo.Record{Topic: topic, Value: fmt.Appendf(nil, "value%d", number)}).FirstErr())
	}

	consumer, err := kgo.NewClient(seeds, kgo.ConsumerGroup(topic), kgo.ConsumeTopics(topic))
	check(err)
	defer consumer.Close()
	for read := 0; read < 10; {
		fetches := consumer.PollFetches(ctx)
		check(fetches.Err())
		for _, record := range fetches.Records() {
			fmt.Printf("%d %s\n", record.Offset, record.Value)
			read++
		}
	}
	check(consumer.CommitUncommittedOffsets(ctx))
}
