import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.BitSet;
import java.util.concurrent.Callable;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import org.apache.pulsar.client.api.BatchReceivePolicy;
import org.apache.pulsar.client.api.PulsarClientException;
import org.apache.pulsar.client.api.SubscriptionType;
import org.apache.pulsar.client.api.v5.Producer;
import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.StreamConsumer;
import org.apache.pulsar.client.api.v5.schema.Schema;

/**
 * The V5 client of `runs/scalable_load.py`, which judges the results. The arguments are a service URL and a topic.
 * A line of the input is `send FIRST END`, `consume SUBSCRIPTION`, `confirm SUBSCRIPTION` or `pulse`; a line of the
 * output begins with `=`.
 */
public class Load {
    static final int KEYS = 100, MAX_UNCONFIRMED = 5000;
    static final Semaphore WINDOW = new Semaphore(MAX_UNCONFIRMED);

    public static void main(String[] arguments) throws Exception {
        var client = PulsarClient.builder().serviceUrl(arguments[0]).build();
        var producer = client.newProducer(Schema.string()).topic(arguments[1]).producerName("v5")
                .sendTimeout(Duration.ZERO).blockIfQueueFull(true).create();
        repeat(() -> {
            Thread.sleep(1000);
            return "unconfirmed " + (MAX_UNCONFIRMED - WINDOW.availablePermits());
        });
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            var words = line.split(" ");
            switch (words[0]) {
                case "send" -> send(producer, Integer.parseInt(words[1]), Integer.parseInt(words[2]));
                case "consume" -> {
                    var consumer = client.newStreamConsumer(Schema.string()).topic(arguments[1])
                            .subscriptionName(words[1]).subscribe();
                    repeat(() -> receive(consumer));
                }
                case "confirm" -> confirm(arguments[0], arguments[1].replace("topic:", "persistent:"), words[1]);
                default -> repeat(() -> {
                    long start = System.nanoTime();
                    producer.newMessage().key("k" + start % KEYS).value("0").send();
                    return "pulse " + (System.nanoTime() - start) / 1000;
                });
            }
        }
        System.exit(0);
    }

    static void send(Producer<String> producer, int first, int end) throws Exception {
        for (int number = first; number < end; number++) {
            WINDOW.acquire();
            producer.async().newMessage().key("k" + number % KEYS).value("" + number).send().whenComplete((id, error) -> {
                WINDOW.release();
                if (error != null) {
                    fail(error);
                }
            });
        }
    }

    static String receive(StreamConsumer<String> consumer) throws Exception {
        var line = new StringBuilder(consumer.subscription());
        var last = consumer.receive();
        for (var next = last; next != null; next = line.length() < 2000 ? consumer.receive(Duration.ofMillis(1)) : null) {
            line.append(' ').append(next.value());
            last = next;
        }
        consumer.acknowledgeCumulative(last.id());
        return line.toString();
    }

    /** Consumes with the classic API, and fails if a message comes again whose acknowledgement has had a receipt. */
    static void confirm(String url, String topic, String subscription) throws Exception {
        var batches = BatchReceivePolicy.builder().maxNumMessages(5000).timeout(20, TimeUnit.MILLISECONDS).build();
        var consumer = org.apache.pulsar.client.api.PulsarClient.builder().serviceUrl(url).build().newConsumer()
                .topic(topic).subscriptionName(subscription).subscriptionType(SubscriptionType.Key_Shared)
                .receiverQueueSize(5000).batchReceivePolicy(batches).isAckReceiptEnabled(true)
                .acknowledgmentGroupTime(5, TimeUnit.MILLISECONDS).subscribe();
        var confirmed = new BitSet();
        repeat(() -> {
            long disconnected = consumer.getLastDisconnectedTimestamp();
            boolean wasConnected = consumer.isConnected();
            var messages = consumer.batchReceive();
            var line = new StringBuilder(subscription);
            var numbers = new BitSet();
            for (var message : messages) {
                int number = Integer.parseInt(new String(message.getData()));
                if (confirmed.get(number)) {
                    throw new IllegalStateException(number + " came again after the receipt of its acknowledgement");
                }
                numbers.set(number);
                line.append(' ').append(number);
            }
            try {
                if (!numbers.isEmpty()) {
                    consumer.acknowledge(messages);
                }
                // After a reconnection, a second copy may have been sent before the acknowledgement arrived.
                if (wasConnected && consumer.getLastDisconnectedTimestamp() == disconnected) {
                    confirmed.or(numbers);
                }
            } catch (PulsarClientException unconfirmed) {
                // These messages may come again.
            }
            return line.toString();
        });
    }

    static void repeat(Callable<String> step) {
        new Thread(() -> {
            try {
                while (true) {
                    System.out.println("= " + step.call());
                }
            } catch (Exception error) {
                fail(error);
            }
        }).start();
    }

    static void fail(Throwable error) {
        error.printStackTrace();
        Runtime.getRuntime().halt(1);
    }
}
