import java.time.Duration;
import java.util.HashSet;
import java.util.concurrent.Callable;
import org.apache.pulsar.client.api.v5.Checkpoint;
import org.apache.pulsar.client.api.v5.PulsarClient;
import org.apache.pulsar.client.api.v5.schema.Schema;

/** Runs the V5 client. The arguments are a service URL and classic topics. */
public class Clients {
    static final int COUNT = 300;
    static final Duration WAIT = Duration.ofSeconds(60);

    public static void main(String[] arguments) throws Exception {
        try (var client = PulsarClient.builder().serviceUrl(arguments[0]).build()) {
            for (int index = 1; index < arguments.length; index++) {
                exchange(client, arguments[index]);
            }
            var text = Schema.string();
            refused(() -> client.newProducer(text).topic("topic://public/default/x").create());
            refused(() -> client.newStreamConsumer(text).topic(arguments[1]).subscriptionName("x").subscribe());
            refused(() -> client.newQueueConsumer(text).namespace("public/default").subscriptionName("x").subscribe());
        }
    }

    static void exchange(PulsarClient client, String topic) throws Exception {
        var text = Schema.string();
        try (var queue = client.newQueueConsumer(text).topic(topic).subscriptionName("s").subscribe();
                var reader = client.newCheckpointConsumer(text).topic(topic).startPosition(Checkpoint.earliest()).create();
                var producer = client.newProducer(text).topic(topic).create()) {
            for (int number = 0; number < COUNT; number++) {
                producer.async().newMessage().key("k" + number % 20).value("m" + number).send();
            }
            var queued = new HashSet<String>();
            var read = new HashSet<String>();
            for (int number = 0; number < COUNT; number++) {
                var message = queue.receive(WAIT);
                if (!queued.add(message.value()) || !read.add(reader.receive(WAIT).value())) {
                    throw new AssertionError("a duplicate on " + topic);
                }
                queue.acknowledge(message.id());
            }
            System.out.println(topic + ": a queue and a checkpoint consumer got " + COUNT + " messages once");
        }
    }

    static void refused(Callable<?> request) throws Exception {
        try {
            throw new AssertionError("not refused: " + request.call());
        } catch (Exception error) {
            if (!error.toString().contains("Hulse does not serve")) {
                throw error;
            }
            System.out.println("refused: " + error.getMessage());
        }
    }
}
