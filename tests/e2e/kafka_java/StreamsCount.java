import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.state.Stores;

/** Counts the values of the topic `words` into `counts`, exactly once, until it is killed. Arguments: bootstrap server, state directory, and perhaps a file of properties. */
public class StreamsCount {
    public static void main(String[] args) throws Exception {
        Properties options = new Properties();
        if (args.length > 2) {
            options.load(new java.io.FileReader(args[2]));
        }
        options.put("bootstrap.servers", args[0]);
        options.put("state.dir", args[1]);
        options.put("application.id", "count");
        options.put("processing.guarantee", "exactly_once_v2");
        options.put("consumer.session.timeout.ms", "10000");
        options.put("default.key.serde", Serdes.StringSerde.class);
        options.put("default.value.serde", Serdes.StringSerde.class);
        StreamsBuilder builder = new StreamsBuilder();
        builder.<String, String>stream("words")
                .groupBy((key, word) -> word)
                .count(Materialized.as(Stores.inMemoryKeyValueStore("counts")))
                .toStream()
                .mapValues(count -> Long.toString(count))
                .to("counts");
        new KafkaStreams(builder.build(), options).start();
        Thread.currentThread().join();
    }
}
