import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.clients.admin.ListShareGroupOffsetsSpec;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.StringDeserializer;

/** Reads one command per line, runs it with Kafka's share consumer or admin client, and prints one line in answer. */
public final class ShareConsumers {
    private final Map<String, KafkaShareConsumer<String, String>> consumers = new HashMap<>();
    /** The records of each consumer's last poll. */
    private final Map<String, List<ConsumerRecord<String, String>>> polled = new HashMap<>();
    private final String bootstrap;
    private final Admin admin;

    private ShareConsumers(String bootstrap) {
        this.bootstrap = bootstrap;
        this.admin = Admin.create(Map.of("bootstrap.servers", bootstrap));
    }

    public static void main(String[] arguments) throws Exception {
        var program = new ShareConsumers(arguments[0]);
        var input = new BufferedReader(new InputStreamReader(System.in));
        for (String line; (line = input.readLine()) != null; ) {
            try {
                System.out.println(program.run(line.split(" ")));
            } catch (java.util.concurrent.ExecutionException error) {
                System.out.println(error.getCause().getClass().getSimpleName());
            }
        }
        System.exit(0);
    }

    private String run(String[] words) throws Exception {
        String name = words[1];
        switch (words[0]) {
            case "config" -> {
                var change = new AlterConfigOp(new ConfigEntry(words[2], words[3]), AlterConfigOp.OpType.SET);
                admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.GROUP, name), List.of(change))).all().get();
            }
            case "open" -> {
                Map<String, Object> options = Map.of("bootstrap.servers", bootstrap, "group.id", words[2], "share.acknowledgement.mode", "explicit",
                        "fetch.max.wait.ms", 100);
                consumers.put(name, new KafkaShareConsumer<>(options, new StringDeserializer(), new StringDeserializer()));
                consumers.get(name).subscribe(List.of(words[3]));
            }
            case "poll" -> {
                var records = new ArrayList<ConsumerRecord<String, String>>();
                consumers.get(name).poll(Duration.ofSeconds(60)).forEach(records::add);
                polled.put(name, records);
                return records.stream().map(record -> record.offset() + ":" + record.value() + "#" + record.deliveryCount().orElseThrow())
                        .collect(Collectors.joining(" "));
            }
            // One letter for each record of the last poll: a accepts, r releases, x rejects.
            case "acknowledge" -> {
                var types = Map.of('a', AcknowledgeType.ACCEPT, 'r', AcknowledgeType.RELEASE, 'x', AcknowledgeType.REJECT);
                for (int index = 0; index < words[2].length(); index++) {
                    consumers.get(name).acknowledge(polled.get(name).get(index), types.get(words[2].charAt(index)));
                }
                return consumers.get(name).commitSync().values().stream().flatMap(error -> error.stream())
                        .map(error -> error.getClass().getSimpleName()).findAny().orElse("ok");
            }
            case "close" -> consumers.remove(name).close(Duration.ofSeconds(10));
            case "describe" -> {
                var group = admin.describeShareGroups(List.of(name)).all().get().get(name);
                return group.groupState() + " " + group.members().stream().map(member -> member.assignment().topicPartitions()).toList();
            }
            case "offsets" -> {
                var offsets = admin.listShareGroupOffsets(Map.of(name, new ListShareGroupOffsetsSpec())).all().get().get(name);
                return offsets.entrySet().stream().map(one -> one.getKey() + "@" + one.getValue().offset()).sorted().collect(Collectors.joining(" "));
            }
            case "type" -> {
                return admin.listGroups().all().get().stream().filter(group -> group.groupId().equals(name))
                        .map(group -> group.type().orElseThrow().toString()).findAny().orElse("none");
            }
            case "delete" -> admin.deleteShareGroups(List.of(name)).all().get();
            default -> throw new IllegalArgumentException("unknown command " + words[0]);
        }
        return "ok";
    }
}
