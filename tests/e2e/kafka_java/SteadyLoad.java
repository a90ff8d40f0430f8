import java.time.Duration;
import java.util.List;
import java.util.Properties;
import java.util.concurrent.FutureTask;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** The Java client of runs/rolling_restart.py. runs/steady_load.py describes its arguments and its output. */
public class SteadyLoad {
    public static void main(String[] arguments) throws Exception {
        String topic = arguments[1];
        Properties settings = new Properties();
        settings.put("bootstrap.servers", arguments[0]);
        settings.put("security.protocol", "SASL_SSL");
        settings.put("ssl.truststore.type", "PEM");
        settings.put("ssl.truststore.location", arguments[2]);
        settings.put("sasl.mechanism", "PLAIN");
        settings.put("sasl.jaas.config", "org.apache.kafka.common.security.plain.PlainLoginModule required"
            + " username=\"public\" password=\"token:" + arguments[3] + "\";");
        new Thread(() -> consume((Properties) settings.clone(), topic)).start();
        var input = new FutureTask<>(System.in::readAllBytes);
        new Thread(input).start();
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            for (int number = 0; !input.isDone(); number++) {
                String text = Integer.toString(number);
                long began = System.nanoTime();
                producer.send(new ProducerRecord<>(topic, text, text), (stored, error) -> report("send", text, began, error));
                Thread.sleep(1000 / Integer.parseInt(arguments[4]));
            }
        }
        System.out.println("flushed");
    }

    private static void consume(Properties settings, String topic) {
        settings.put("group.id", topic);
        settings.put("auto.offset.reset", "earliest");
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
        long committed = System.nanoTime();
        while (true) {
            try {
                var records = consumer.poll(Duration.ofSeconds(1));
                records.forEach(record -> System.out.println("read " + record.value()));
                long began = System.nanoTime();
                if (!records.isEmpty() && began - committed > 100_000_000) {
                    consumer.commitSync(records.nextOffsets());
                    report("commit", "0", began, null);
                    committed = System.nanoTime();
                }
            } catch (KafkaException error) {
                report("read or commit", "0", 0, error);
            }
        }
    }

    private static void report(String what, String number, long began, Exception error) {
        double seconds = (System.nanoTime() - began) / 1e9;
        System.out.println(error == null ? what + " " + number + " " + seconds : "failed " + what + ": " + error);
    }
}
