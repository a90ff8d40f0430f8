import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Properties;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/**
 * Reads partition 0 of each topic as far as it can, and prints the topic, its position and its lag.
 * Arguments: bootstrap server, user, password, topics.
 */
public class Positions {
    public static void main(String[] args) {
        Properties options = new Properties();
        options.put("bootstrap.servers", args[0]);
        options.put("security.protocol", "SASL_PLAINTEXT");
        options.put("sasl.mechanism", "PLAIN");
        options.put("sasl.jaas.config", "org.apache.kafka.common.security.plain.PlainLoginModule required"
                + " username=\"" + args[1] + "\" password=\"" + args[2] + "\";");
        options.put("isolation.level", "read_committed");
        options.put("auto.offset.reset", "earliest");
        List<TopicPartition> all = Arrays.stream(args).skip(3).map(topic -> new TopicPartition(topic, 0)).toList();
        try (var consumer = new KafkaConsumer<>(options, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            consumer.assign(all);
            var ends = consumer.endOffsets(all);
            long deadline = System.currentTimeMillis() + 60_000;
            while (all.stream().anyMatch(one -> consumer.position(one) < ends.get(one))
                    && System.currentTimeMillis() < deadline) {
                consumer.poll(Duration.ofMillis(100));
            }
            for (TopicPartition one : all) {
                long position = consumer.position(one);
                System.out.println(one.topic() + " " + position + " " + (ends.get(one) - position));
            }
        }
    }
}
