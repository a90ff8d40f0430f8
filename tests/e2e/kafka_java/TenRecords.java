import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Creates a topic, sends ten records, reads them in a group and prints them. Arguments: bootstrap server, topic, group protocol. */
public class TenRecords {
    public static void main(String[] args) throws Exception {
        String topic = args[1];
        Map<String, Object> options =
                Map.of("bootstrap.servers", args[0], "group.id", topic, "auto.offset.reset", "earliest", "group.protocol", args[2]);
        try (Admin admin = Admin.create(options)) {
            admin.createTopics(List.of(new NewTopic(topic, 1, (short) 1))).all().get();
        }
        try (var producer = new KafkaProducer<>(options, new StringSerializer(), new StringSerializer())) {
            for (int number = 0; number < 10; number++) {
                producer.send(new ProducerRecord<>(topic, "value" + number)).get();
            }
        }
        List<String> read = new ArrayList<>();
        try (var consumer = new KafkaConsumer<>(options, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(topic));
            while (read.size() < 10) {
                consumer.poll(Duration.ofMillis(100)).forEach(record -> read.add(record.offset() + " " + record.value()));
            }
            consumer.commitSync();
        }
        read.forEach(System.out::println);
    }
}
