import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.Phaser;
import java.util.concurrent.atomic.AtomicLongArray;
import java.util.concurrent.locks.LockSupport;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/** The Java client of `runs/kafka_codecs.py`. `runs/codec_load.py` describes its input and its output. */
public class CodecLoad {
    public static void main(String[] arguments) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> exitOn(error));
        var values = Files.readAllLines(Path.of(arguments[0])).stream().map(String::getBytes).toList();
        for (var input = new Scanner(System.in); input.hasNext(); System.out.println("closed")) {
            load(input, values);
        }
    }

    static void load(Scanner input, List<byte[]> values) throws Exception {
        String server = input.next(), topic = input.next(), codec = input.next();
        int count = input.nextInt(), rate = input.nextInt(), groups = input.nextInt(), lingerMs = input.nextInt();
        Map<String, Object> settings = Map.of(
                "bootstrap.servers", server, "compression.type", codec, "batch.size", 64 << 10, "linger.ms", lingerMs);
        var sent = new AtomicLongArray(count + 1);
        var delays = new long[Math.max(groups * count, 1)];
        // The consumers have joined, have read everything, may close, and have closed.
        var steps = new Phaser(groups + 1);
        try (var producer = new KafkaProducer<>(settings, new ByteArraySerializer(), new ByteArraySerializer())) {
            producer.send(new ProducerRecord<>(topic, values.get(0))).get();
            for (int number = 0; number < groups; number++) {
                int group = number;
                new Thread(() -> follow(server, topic, group, sent, delays, steps)).start();
            }
            steps.arriveAndAwaitAdvance();
            System.out.println("ready");
            input.next();

            long began = System.nanoTime();
            for (int offset = 1; offset <= count; offset++) {
                if (rate > 0 && offset % (rate / 1000) == 0) {
                    LockSupport.parkNanos(began + offset * 1_000_000_000L / rate - System.nanoTime());
                }
                sent.set(offset, System.nanoTime());
                producer.send(new ProducerRecord<>(topic, values.get(offset % values.size())), (at, error) -> exitOn(error));
            }
            producer.flush();
            steps.arriveAndAwaitAdvance();
            Arrays.sort(delays);
            System.out.println(delays[delays.length / 2]);
            input.next();
            steps.arriveAndAwaitAdvance();
        }
        steps.arriveAndAwaitAdvance();
    }

    static void follow(String server, String topic, int group, AtomicLongArray sent, long[] delays, Phaser steps) {
        Map<String, Object> settings = Map.of("bootstrap.servers", server, "group.id", topic + "-" + group,
                "auto.offset.reset", "earliest", "fetch.max.wait.ms", 100);
        int count = sent.length() - 1;
        try (var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            consumer.subscribe(List.of(topic));
            for (int offset = 0; offset < count; ) {
                var records = consumer.poll(Duration.ofSeconds(1));
                long now = System.nanoTime();
                for (var record : records) {
                    offset = (int) record.offset();
                    if (offset == 0) {
                        steps.arriveAndAwaitAdvance();
                    } else {
                        delays[group * count + offset - 1] = now - sent.get(offset);
                    }
                }
            }
            steps.arriveAndAwaitAdvance();
            steps.arriveAndAwaitAdvance();
        }
        steps.arrive();
    }

    static void exitOn(Throwable error) {
        if (error != null) {
            error.printStackTrace();
            System.exit(1);
        }
    }
}
