package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/apache/pulsar-client-go/pulsar"
	"github.com/apache/pulsar-client-go/pulsaradmin/pkg/utils"
)

const subscribers = 100

// unloads opens many consumers at once while their topic is unloaded again and again. Each must get the next message.
func unloads(w *world) error {
	name, err := utils.GetTopicName("persistent://public/default/go-unloads")
	if err != nil {
		return err
	}
	producer, err := w.producing[0].CreateProducer(pulsar.ProducerOptions{Topic: name.String()})
	if err != nil {
		return err
	}
	defer producer.Close()

	// The client starts to reconnect a closed consumer before it removes the old handler, and could remove the new one
	// instead. With the broker's own address, the lookup uses the consumer's connection and so waits for that removal.
	owner, err := w.admin.Topics().Lookup(*name)
	if err != nil {
		return err
	}
	client, err := newClient(owner.BrokerURL)
	if err != nil {
		return err
	}
	defer client.Close()

	consumers := make([]pulsar.Consumer, subscribers)
	failures := make([]error, subscribers)
	var opening sync.WaitGroup
	for index := range consumers {
		opening.Add(1)
		go func(index int) {
			defer opening.Done()
			consumers[index], failures[index] = subscribeInTheEnd(client, name.String(), fmt.Sprint("s", index))
		}(index)
	}
	for round := range 20 {
		// Without a pause, the topic would often stay closed until the last unload.
		time.Sleep(time.Duration(2*round) * time.Millisecond)
		if err := w.admin.Topics().Unload(*name); err != nil {
			return err
		}
	}
	opening.Wait()
	if err := errors.Join(failures...); err != nil {
		return err
	}

	patience, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if _, err := producer.Send(patience, &pulsar.ProducerMessage{Payload: []byte("after")}); err != nil {
		return err
	}
	stuck := 0
	for _, consumer := range consumers {
		select {
		case <-consumer.Chan():
		case <-patience.Done():
			stuck += 1 - len(consumer.Chan())
		}
		consumer.Close()
	}
	if stuck > 0 {
		return fmt.Errorf("%d of %d consumers have got nothing", stuck, subscribers)
	}
	return nil
}

// subscribeInTheEnd repeats the request, because the client does not do that for a topic that is being unloaded.
func subscribeInTheEnd(client pulsar.Client, topic, subscription string) (consumer pulsar.Consumer, err error) {
	for attempt := 0; attempt < 100; attempt++ {
		consumer, err = client.Subscribe(pulsar.ConsumerOptions{Topic: topic, SubscriptionName: subscription})
		if err == nil {
			break
		}
	}
	return consumer, err
}
