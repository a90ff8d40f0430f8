// Creates and lists a topic with RocketMQ's Go client, and consumes from it with a filter in SQL92.
// With the second argument "failover", it does what Failover.java does.
package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"slices"
	"strconv"
	"time"

	"github.com/apache/rocketmq-client-go/v2/admin"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
	"github.com/apache/rocketmq-client-go/v2/rlog"
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// The client repeats a send at the next queue, whatever its broker. So it needs as many retries as there are queues.
func failover(ctx context.Context, servers primitive.NsResolver) {
	sender := must(producer.NewDefaultProducer(producer.WithNsResolver(servers), producer.WithRetry(5)))
	check(sender.Start())
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		began := time.Now()
		for stored := 0; stored < 20; stored++ {
			if _, err := sender.SendSync(ctx, primitive.NewMessage("T", lines.Bytes())); err != nil {
				if time.Since(began) > 2*time.Minute {
					panic(err)
				}
				stored = -1
				time.Sleep(20 * time.Millisecond)
			}
		}
		fmt.Println(time.Since(began).Milliseconds())
	}
}

func main() {
	rlog.SetLogLevel("fatal")
	ctx, address := context.Background(), os.Args[1]
	servers := primitive.NewPassthroughResolver([]string{address})
	if slices.Contains(os.Args, "failover") {
		failover(ctx, servers)
		return
	}
	tool := must(admin.NewAdmin(admin.WithResolver(servers)))
	check(tool.CreateTopic(ctx, admin.WithTopicCreate("T"), admin.WithBrokerAddrCreate(address),
		admin.WithReadQueueNums(3), admin.WithWriteQueueNums(3)))
	fmt.Println(must(tool.FetchAllTopicList(ctx)).TopicList, len(must(tool.FetchPublishMessageQueues(ctx, "T"))))

	sender := must(producer.NewDefaultProducer(producer.WithNsResolver(servers), producer.WithInstanceName("p"),
		producer.WithSendMsgTimeout(time.Minute)))
	check(sender.Start())
	for number := range 12 {
		message := primitive.NewMessage("T", []byte(strconv.Itoa(number)))
		message.WithProperty("n", strconv.Itoa(number))
		must(sender.SendSync(ctx, message))
	}

	bodies := make(chan string, 12)
	receive := func(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		bodies <- string(messages[0].Body)
		return consumer.ConsumeSuccess, nil
	}
	reader := must(consumer.NewPushConsumer(consumer.WithNsResolver(servers), consumer.WithGroupName("g"),
		consumer.WithInstance("c"), consumer.WithConsumeFromWhere(consumer.ConsumeFromFirstOffset)))
	check(reader.Subscribe("T", consumer.MessageSelector{Type: consumer.SQL92, Expression: "n > 8"}, receive))
	check(reader.Start())
	got := []string{<-bodies, <-bodies, <-bodies}
	slices.Sort(got)
	fmt.Println(got)
}
