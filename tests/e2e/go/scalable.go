package main

import (
	"context"
	"fmt"
	"net/http"
	"strconv"
	"time"

	"github.com/apache/pulsar-client-go/pulsar"
)

// scalable sends batches with mixed keys to a scalable topic while it is split and merged.
func scalable(w *world) error {
	const keys, perStep = 20, 200
	call := func(method, path string) error {
		request, err := http.NewRequest(method, w.adminURL+"/admin/v2/scalable/public/default/go-scalable"+path, nil)
		if err != nil {
			return err
		}
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		if response.StatusCode != http.StatusNoContent {
			return fmt.Errorf("%s %s: %s", method, path, response.Status)
		}
		return nil
	}
	if err := call("PUT", ""); err != nil {
		return err
	}
	consumer, err := w.client.Subscribe(pulsar.ConsumerOptions{
		Topic: "go-scalable", SubscriptionName: "s", Type: pulsar.KeyShared, AckWithResponse: true, ReceiverQueueSize: 10,
	})
	if err != nil {
		return err
	}
	defer consumer.Close()
	producer, err := w.producing[0].CreateProducer(pulsar.ProducerOptions{Topic: "go-scalable", CompressionType: pulsar.ZSTD})
	if err != nil {
		return err
	}
	defer producer.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	changes := []string{"/split/0", "/split/1", "/merge/4/2", "/merge/3/5"}
	for step, change := range changes {
		for number := step * perStep; number < (step+1)*perStep; number++ {
			message := &pulsar.ProducerMessage{Key: strconv.Itoa(number % keys), Payload: []byte(strconv.Itoa(number / keys))}
			producer.SendAsync(ctx, message, func(pulsar.MessageID, *pulsar.ProducerMessage, error) {})
		}
		if err := call("POST", change); err != nil {
			return err
		}
	}
	next := map[string]int{}
	for count := 0; count < len(changes)*perStep; count++ {
		message, err := consumer.Receive(ctx)
		if err != nil {
			return err
		}
		if string(message.Payload()) != strconv.Itoa(next[message.Key()]) {
			return fmt.Errorf("key %s: got %s instead of %d", message.Key(), message.Payload(), next[message.Key()])
		}
		next[message.Key()]++
		if err := consumer.Ack(message); err != nil {
			return err
		}
	}
	return nil
}
