package hulse.containers;

import java.net.ServerSocket;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;
import org.apache.pulsar.client.api.PulsarClient;
import org.testcontainers.DockerClientFactory;
import org.testcontainers.containers.PulsarContainer;
import org.testcontainers.utility.DockerImageName;

/** Starts the image that the argument names with Testcontainers' Pulsar module, and passes messages through it. */
public final class Main {
    public static void main(String[] arguments) throws Exception {
        var image = DockerImageName.parse(arguments[0]).asCompatibleSubstituteFor("apachepulsar/pulsar");
        DockerClientFactory.instance().client();
        check("first", new PulsarContainer(image), null);
        check("second", new PulsarContainer(image), null);
        check("transactions", new PulsarContainer(image).withTransactions(), null);
        var functions = new PulsarContainer(image).withFunctionsWorker();
        check("functions", functions.withEnv("PULSAR_PREFIX_functionsWorkerEnabled", "true"), null);

        // This is the manual's recipe for Kafka clients.
        var hulse = new PulsarContainer(image);
        int port;
        try (var free = new ServerSocket(0)) { port = free.getLocalPort(); }
        String bootstrapServers = hulse.getHost() + ":" + port;
        hulse.setPortBindings(List.of(port + ":9092"));
        hulse.withEnv("PULSAR_PREFIX_kafkaAdvertisedListeners", "PLAINTEXT://" + bootstrapServers);
        check("Kafka", hulse, bootstrapServers);
    }

    private static void check(String name, PulsarContainer container, String kafka) throws Exception {
        try (container) {
            long began = System.nanoTime();
            container.start();
            System.out.printf("Testcontainers, %s: ready in %.1f s%n", name, (System.nanoTime() - began) / 1e9);
            try (var client = PulsarClient.builder().serviceUrl(container.getPulsarBrokerUrl()).build()) {
                var created = container.execInContainer("bin/pulsar-admin", "topics", "create-partitioned-topic", "t", "-p", "1");
                if (created.getExitCode() != 0) throw new AssertionError(created.getStderr());
                var consumer = client.newConsumer().topic("t").subscriptionName("s").subscribe();
                if (kafka == null) {
                    client.newProducer().topic("t").create().send(name.getBytes());
                } else {
                    var text = new StringSerializer();
                    try (var producer = new KafkaProducer<>(Map.<String, Object>of("bootstrap.servers", kafka), text, text)) {
                        producer.send(new ProducerRecord<>("t", name)).get();
                    }
                }
                String received = new String(consumer.receive(60, TimeUnit.SECONDS).getData());
                if (!received.equals(name)) throw new AssertionError(received);
            }
        }
    }
}
