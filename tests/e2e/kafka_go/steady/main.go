// The client of `runs/rolling_restart.py` with kafka-go. `runs/steady_load.py` describes its arguments and its output.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/segmentio/kafka-go"
	"github.com/segmentio/kafka-go/sasl/plain"
)

func main() {
	servers, topic := strings.Split(os.Args[1], ","), os.Args[2]
	trusted := &tls.Config{RootCAs: x509.NewCertPool()}
	trusted.RootCAs.AppendCertsFromPEM(must(os.ReadFile(os.Args[3])))
	login := plain.Mechanism{Username: "public", Password: "token:" + os.Args[4]}
	// By default, a Writer asks for no confirmation, and so could not see a send fail.
	writer := &kafka.Writer{
		Addr:         kafka.TCP(servers...),
		Topic:        topic,
		RequiredAcks: kafka.RequireAll,
		Transport:    &kafka.Transport{TLS: trusted, SASL: login},
	}
	go produce(writer, time.Second/time.Duration(must(strconv.Atoi(os.Args[5]))))
	dialer := *kafka.DefaultDialer
	dialer.TLS, dialer.SASLMechanism = trusted, login
	consume(kafka.NewReader(kafka.ReaderConfig{Brokers: servers, Topic: topic, GroupID: topic, Dialer: &dialer}))
}

func produce(writer *kafka.Writer, interval time.Duration) {
	var isOver atomic.Bool
	go func() {
		must(io.ReadAll(os.Stdin))
		isOver.Store(true)
	}()
	var sends sync.WaitGroup
	for number := 0; !isOver.Load(); number++ {
		sends.Go(func() {
			began := time.Now()
			err := writer.WriteMessages(context.Background(), kafka.Message{Value: []byte(strconv.Itoa(number))})
			report("send", number, began, err)
		})
		time.Sleep(interval)
	}
	sends.Wait()
	fmt.Println("flushed")
}

func consume(reader *kafka.Reader) {
	var uncommitted []kafka.Message
	committed := time.Now()
	for {
		message, err := reader.FetchMessage(context.Background())
		if err != nil {
			fmt.Println("failed read:", err)
			continue
		}
		fmt.Println("read", string(message.Value))
		uncommitted = append(uncommitted, message)
		if began := time.Now(); began.Sub(committed) > 100*time.Millisecond {
			report("commit", 0, began, reader.CommitMessages(context.Background(), uncommitted...))
			uncommitted, committed = nil, time.Now()
		}
	}
}

func report(what string, number int, began time.Time, err error) {
	if err != nil {
		fmt.Printf("failed %s: %v\n", what, err)
	} else {
		fmt.Println(what, number, time.Since(began).Seconds())
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
