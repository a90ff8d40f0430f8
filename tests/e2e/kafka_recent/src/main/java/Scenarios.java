import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.TreeSet;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.stream.IntStream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.admin.TopicDescription;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.consumer.SubscriptionPattern;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicCollection;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Runs the scenario that its second argument names against the address in its first, and prints what it sees. */
public final class Scenarios {
    /** For hangs, not for speed. */
    private static final Duration PATIENCE = Duration.ofSeconds(60);

    private final String bootstrap;
    private final Admin admin;

    private Scenarios(String bootstrap) {
        this.bootstrap = bootstrap;
        this.admin = Admin.create(options(Map.of()));
    }

    public static void main(String[] arguments) throws Exception {
        var scenarios = new Scenarios(arguments[0]);
        switch (arguments[1]) {
            case "ids" -> scenarios.topicsById();
            case "limit" -> scenarios.recordLimit();
            case "renew" -> scenarios.renew();
            case "long" -> scenarios.longJob();
            case "zstd" -> scenarios.zstdLevels();
            case "invalid" -> scenarios.invalidRecords();
            default -> throw new IllegalArgumentException("unknown scenario " + arguments[1]);
        }
        System.exit(0);
    }

    private void topicsById() throws Exception {
        var names = List.of("log-a", "log-b", "log-c");
        for (String name : names) {
            create(name, Map.of());
            send(name, 1, Map.of());
        }
        var read = new TreeSet<String>();
        try (var consumer = consumer()) {
            consumer.subscribe(new SubscriptionPattern("log-.*"));
            for (long end = System.nanoTime() + PATIENCE.toNanos(); read.size() < names.size() && System.nanoTime() < end; ) {
                consumer.poll(Duration.ofMillis(100)).forEach(record -> read.add(record.topic()));
            }
        }
        System.out.println("read " + read);
        var ids = TopicCollection.ofTopicIds(admin.describeTopics(names).allTopicNames().get().values().stream().map(TopicDescription::topicId).toList());
        System.out.println("described " + admin.describeTopics(ids).allTopicIds().get().values().stream().map(TopicDescription::name).sorted().toList());
        admin.deleteTopics(ids).all().get();
        System.out.println("left " + admin.listTopics().names().get());
    }

    private void recordLimit() throws Exception {
        create("jobs", Map.of());
        send("jobs", 7, Map.of());
        configure("workers", "share.auto.offset.reset", "earliest");
        try (var first = shareConsumer("workers", 2); var second = shareConsumer("workers", 3)) {
            var held = poll(first);
            acknowledge(second, poll(second), AcknowledgeType.ACCEPT);
            acknowledge(first, held, AcknowledgeType.RELEASE);
            poll(second);
        }
    }

    private void renew() throws Exception {
        create("jobs", Map.of());
        send("jobs", 1, Map.of());
        configure("workers", "share.auto.offset.reset", "earliest");
        try (var consumer = shareConsumer("workers", 1)) {
            acknowledge(consumer, poll(consumer), AcknowledgeType.RENEW);
            System.out.println("locked for " + consumer.acquisitionLockTimeoutMs().orElseThrow());
            // Without a commit, the renewal travels in a ShareFetch.
            var job = renewed(consumer);
            print(job);
            consumer.acknowledge(job.get(0), AcknowledgeType.RENEW);
            job = renewed(consumer);
            print(job);
            acknowledge(consumer, job, AcknowledgeType.RELEASE);
            acknowledge(consumer, poll(consumer), AcknowledgeType.ACCEPT);
        }
        configure("strict", "share.auto.offset.reset", "earliest");
        configure("strict", "share.renew.acknowledge.enable", "false");
        try (var consumer = shareConsumer("strict", 1)) {
            acknowledge(consumer, poll(consumer), AcknowledgeType.RENEW);
        }
    }

    /** The job lasts until a lock of another group, which began after its own, has expired. */
    private void longJob() throws Exception {
        create("jobs", Map.of());
        send("jobs", 1, Map.of());
        configure("others", "share.auto.offset.reset", "earliest");
        configure("workers", "share.auto.offset.reset", "earliest");
        try (var worker = shareConsumer("workers", 1); var stalled = shareConsumer("others", 1); var idle = shareConsumer("others", 1)) {
            var job = poll(worker);
            poll(stalled);
            var returned = new ArrayList<ConsumerRecord<String, String>>();
            for (long end = System.nanoTime() + PATIENCE.toNanos(); returned.isEmpty() && System.nanoTime() < end; ) {
                acknowledge(worker, job, AcknowledgeType.RENEW);
                job = renewed(worker);
                idle.poll(Duration.ofMillis(500)).forEach(returned::add);
            }
            print(returned);
            print(job);
            acknowledge(worker, job, AcknowledgeType.ACCEPT);
        }
    }

    private void zstdLevels() throws Exception {
        create("small", Map.of());
        for (int level : List.of(20, 22)) {
            send("small", 1, Map.of("compression.type", "zstd", "compression.zstd.level", level));
        }
        var values = new ArrayList<String>();
        try (var consumer = consumer()) {
            consumer.subscribe(List.of("small"));
            for (long end = System.nanoTime() + PATIENCE.toNanos(); values.size() < 2 && System.nanoTime() < end; ) {
                consumer.poll(Duration.ofMillis(100)).forEach(record -> values.add(record.value()));
            }
        }
        System.out.println(values);
    }

    /** Each letter is a record of one batch: `k` has no key, `t` is dated too late, and `.` is valid. */
    private void invalidRecords() throws Exception {
        create("table", Map.of("cleanup.policy", "compact", "message.timestamp.after.max.ms", "3600000"));
        for (String batch : List.of("...k......", ".t.", "k.t.k")) {
            try (var producer = producer("table", Map.of())) {
                var results = new ArrayList<Future<?>>();
                for (char letter : batch.toCharArray()) {
                    long time = System.currentTimeMillis() + (letter == 't' ? 86_400_000 : 0);
                    results.add(producer.send(new ProducerRecord<>("table", 0, time, letter == 'k' ? null : "key", "value")));
                }
                producer.flush();
                System.out.println(String.join(" ", results.stream().map(Scenarios::failureOf).toList()));
            }
        }
    }

    private static String failureOf(Future<?> result) {
        try {
            result.get();
            return "stored";
        } catch (ExecutionException | InterruptedException error) {
            return error.getCause().getClass().getSimpleName().replace("Exception", "");
        }
    }

    /** It polls once. A further poll that begins just as records arrive would make the client fetch ahead. */
    private static List<ConsumerRecord<String, String>> poll(KafkaShareConsumer<String, String> consumer) {
        var records = new ArrayList<ConsumerRecord<String, String>>();
        consumer.poll(PATIENCE).forEach(records::add);
        print(records);
        return records;
    }

    private static List<ConsumerRecord<String, String>> renewed(KafkaShareConsumer<String, String> consumer) {
        var records = new ArrayList<ConsumerRecord<String, String>>();
        // The poll that sends a renewal never returns its record, however long it waits.
        for (long end = System.nanoTime() + PATIENCE.toNanos(); records.isEmpty() && System.nanoTime() < end; ) {
            consumer.poll(Duration.ofMillis(100)).forEach(records::add);
        }
        return records;
    }

    /** Prints the offset and the delivery count of each record. */
    private static void print(List<ConsumerRecord<String, String>> records) {
        System.out.println(String.join(" ", records.stream().map(record -> record.offset() + "#" + record.deliveryCount().orElseThrow()).toList()));
    }

    /** Prints the error, if there is one. */
    private static void acknowledge(KafkaShareConsumer<String, String> consumer, List<ConsumerRecord<String, String>> records, AcknowledgeType type) {
        records.forEach(record -> consumer.acknowledge(record, type));
        consumer.commitSync().values().forEach(error -> error.ifPresent(found -> System.out.println(found.getClass().getSimpleName())));
    }

    private void create(String topic, Map<String, String> configs) throws Exception {
        admin.createTopics(List.of(new NewTopic(topic, 1, (short) 1).configs(configs))).all().get();
    }

    private void configure(String group, String name, String value) throws Exception {
        var change = new AlterConfigOp(new ConfigEntry(name, value), AlterConfigOp.OpType.SET);
        admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.GROUP, group), List.of(change))).all().get();
    }

    /** Sends one batch. */
    private void send(String topic, int count, Map<String, Object> more) throws Exception {
        try (var producer = producer(topic, more)) {
            var results = IntStream.range(0, count).mapToObj(index -> producer.send(new ProducerRecord<>(topic, 0, null, "hello"))).toList();
            producer.flush();
            for (var result : results) {
                result.get();
            }
        }
    }

    /** It sends only when it is flushed. */
    private KafkaProducer<String, String> producer(String topic, Map<String, Object> more) {
        var options = options(more);
        options.put("linger.ms", 60_000);
        var producer = new KafkaProducer<>(options, new StringSerializer(), new StringSerializer());
        producer.partitionsFor(topic);
        return producer;
    }

    private KafkaConsumer<String, String> consumer() {
        var options = options(Map.of("group.id", "readers", "group.protocol", "consumer", "auto.offset.reset", "earliest"));
        return new KafkaConsumer<>(options, new StringDeserializer(), new StringDeserializer());
    }

    private KafkaShareConsumer<String, String> shareConsumer(String group, int maxRecords) {
        var options = options(Map.of("group.id", group, "share.acknowledgement.mode", "explicit", "share.acquire.mode", "record_limit",
                "max.poll.records", maxRecords));
        var consumer = new KafkaShareConsumer<>(options, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of("jobs"));
        return consumer;
    }

    private Map<String, Object> options(Map<String, Object> more) {
        var options = new HashMap<>(more);
        options.put("bootstrap.servers", bootstrap);
        return options;
    }
}
