package hulse.e2e;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Set;

import org.apache.pulsar.client.admin.PulsarAdmin;
import org.apache.pulsar.client.api.MessageId;
import org.apache.pulsar.client.api.Schema;
import org.apache.pulsar.shade.org.apache.pulsar.client.impl.PulsarClientImpl;

/** Names with unusual characters. */
final class Names {
    private static final String NAMESPACE = "persistent://public/default/";

    /**
     * For each line of the file in the property {@code names}, leaves a topic and a subscription of that name with one
     * message. The administration client creates them, and the producer sends the name without any encoding.
     */
    static void drawn(Main.World world) throws Exception {
        PulsarAdmin admin = world.admin();
        List<String> names = Files.readAllLines(Path.of(System.getProperty("names")));
        for (String name : names) {
            String topic = NAMESPACE + name;
            admin.topics().createNonPartitionedTopic(topic);
            admin.topics().delete(topic);
            admin.topics().createNonPartitionedTopic(topic);
            admin.topics().createSubscription(topic, name, MessageId.earliest);
            admin.schemas().createSchema(topic, Schema.STRING.getSchemaInfo());
            Check.that(((PulsarClientImpl) world.client()).getSchema(topic).get().isPresent(), "the schema of " + name);
            admin.schemas().deleteSchema(topic, true);
            try (var producer = world.client().newProducer().topic(topic).create()) {
                producer.send(("java " + name).getBytes(UTF_8));
            }
            Check.equal(1L, admin.topics().getStats(topic).getSubscriptions().get(name).getMsgBacklog(), "backlog of " + name);
        }
        Check.equal(Set.copyOf(names.stream().map(name -> NAMESPACE + name).toList()),
                Set.copyOf(admin.topics().getList("public/default")), "topics");
    }

    private Names() {}
}
