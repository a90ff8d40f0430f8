// The client of `runs/kafka_codecs.py` with franz-go. `runs/codec_load.py` describes its input and its output.
package main

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

var codecs = map[string]kgo.CompressionCodec{
	"none":   kgo.NoCompression(),
	"gzip":   kgo.GzipCompression(),
	"snappy": kgo.SnappyCompression(),
	"lz4":    kgo.Lz4Compression(),
	"zstd":   kgo.ZstdCompression(),
}

func main() {
	values := bytes.Fields(must(os.ReadFile(os.Args[1])))
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		load(input, values)
		fmt.Println("closed")
	}
}

func load(input *bufio.Scanner, values [][]byte) {
	var server, topic, codec string
	var count, rate, groups, lingerMs int
	must(fmt.Sscan(input.Text(), &server, &topic, &codec, &count, &rate, &groups, &lingerMs))
	ctx := context.Background()
	producer := must(kgo.NewClient(kgo.SeedBrokers(server), kgo.DefaultProduceTopic(topic),
		kgo.ProducerBatchCompression(codecs[codec]), kgo.ProducerBatchMaxBytes(64<<10),
		kgo.ProducerLinger(time.Duration(lingerMs)*time.Millisecond)))
	defer producer.Close()
	must(producer.ProduceSync(ctx, kgo.SliceRecord(values[0])).First())

	sent := make([]atomic.Int64, count+1)
	delays := make([]int64, max(groups*count, 1))
	var joined, done sync.WaitGroup
	for group := range groups {
		name := fmt.Sprint(topic, "-", group)
		consumer := must(kgo.NewClient(kgo.SeedBrokers(server), kgo.ConsumeTopics(topic), kgo.ConsumerGroup(name)))
		defer consumer.Close()
		joined.Add(1)
		done.Go(func() {
			for offset := 0; offset < count; {
				fetches := consumer.PollFetches(ctx)
				now := time.Now().UnixNano()
				for _, record := range must(fetches.Records(), fetches.Err()) {
					if offset = int(record.Offset); offset == 0 {
						joined.Done()
					} else {
						delays[group*count+offset-1] = now - sent[offset].Load()
					}
				}
			}
		})
	}
	joined.Wait()
	fmt.Println("ready")
	input.Scan()

	began := time.Now()
	for offset := 1; offset <= count; offset++ {
		if rate > 0 && offset%(rate/1000) == 0 {
			time.Sleep(time.Duration(offset)*time.Second/time.Duration(rate) - time.Since(began))
		}
		sent[offset].Store(time.Now().UnixNano())
		producer.Produce(ctx, kgo.SliceRecord(values[offset%len(values)]), func(_ *kgo.Record, err error) { must(0, err) })
	}
	must(0, producer.Flush(ctx))
	done.Wait()
	slices.Sort(delays)
	fmt.Println(delays[len(delays)/2])
	input.Scan()
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
