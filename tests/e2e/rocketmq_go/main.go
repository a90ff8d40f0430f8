// Creates and lists a topic with RocketMQ's Go client, and consumes from it with a filter in SQL92.
package main

import (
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

func main() {
	rlog.SetLogLevel("fatal")
	ctx, address := context.Background(), os.Args[1]
	servers := primitive.NewPassthroughResolver([]string{address})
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
