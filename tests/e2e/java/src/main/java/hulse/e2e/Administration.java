package hulse.e2e;

import java.util.List;
import java.util.Set;
import java.util.TreeSet;

import org.apache.pulsar.client.admin.PulsarAdmin;
import org.apache.pulsar.client.admin.PulsarAdminException;
import org.apache.pulsar.client.admin.TopicPolicies;
import org.apache.pulsar.client.api.Consumer;
import org.apache.pulsar.client.api.MessageId;
import org.apache.pulsar.client.api.Producer;
import org.apache.pulsar.client.api.SubscriptionType;
import org.apache.pulsar.common.policies.data.BacklogQuota;
import org.apache.pulsar.common.policies.data.BacklogQuota.BacklogQuotaType;
import org.apache.pulsar.common.policies.data.BacklogQuota.RetentionPolicy;
import org.apache.pulsar.common.policies.data.RetentionPolicies;
import org.apache.pulsar.common.policies.data.SubscriptionStats;
import org.apache.pulsar.common.policies.data.TenantInfo;
import org.apache.pulsar.common.policies.data.TopicStats;

/** What operators do: tenants, namespaces, topics, subscriptions, figures. */
final class Administration {
    static void run(Main.World world) throws Exception {
        PulsarAdmin admin = world.admin();
        List<String> clusters = admin.clusters().getClusters();
        Check.equal(List.of("standalone"), clusters, "clusters");

        admin.tenants().createTenant("java", TenantInfo.builder().allowedClusters(Set.copyOf(clusters)).build());
        Check.that(admin.tenants().getTenants().contains("java"), "the tenant is listed");
        admin.namespaces().createNamespace("java/admin");
        Check.equal(List.of("java/admin"), admin.namespaces().getNamespaces("java"), "namespaces");
        Check.fails(PulsarAdminException.ConflictException.class, () -> {
            admin.namespaces().createNamespace("java/admin");
            return null;
        }, "creating a namespace again");
        Check.fails(PulsarAdminException.NotFoundException.class, () -> admin.namespaces().getTopics("java/none"),
                "topics of a namespace that is not there");

        String topic = "persistent://java/admin/topic";
        String partitioned = "persistent://java/admin/partitioned";
        admin.topics().createNonPartitionedTopic(topic);
        admin.topics().createPartitionedTopic(partitioned, 3);
        Set<String> expected = new TreeSet<>(List.of(topic));
        for (int index = 0; index < 3; index++) {
            expected.add(partitioned + "-partition-" + index);
        }
        Check.equal(expected, new TreeSet<>(admin.topics().getList("java/admin")), "topics");
        Check.equal(List.of(partitioned), admin.topics().getPartitionedTopicList("java/admin"), "partitioned topics");

        admin.topics().createSubscription(topic, "sub", MessageId.earliest);
        stats(world, topic);
        Check.equal(List.of("sub"), admin.topics().getSubscriptions(topic), "subscriptions");
        admin.topics().deleteSubscription(topic, "sub");
        Check.equal(List.of(), admin.topics().getSubscriptions(topic), "subscriptions afterwards");

        policies(admin.topicPolicies(), topic);
        admin.topics().delete(topic);
        admin.topics().deletePartitionedTopic(partitioned);
        Check.equal(List.of(), admin.topics().getList("java/admin"), "topics afterwards");
        Check.fails(PulsarAdminException.NotFoundException.class, () -> admin.topics().getStats(topic), "figures of a deleted topic");
        admin.namespaces().deleteNamespace("java/admin");
        admin.tenants().deleteTenant("java");
        Check.that(!admin.tenants().getTenants().contains("java"), "the tenant is gone");
    }

    /** What is set for one topic. */
    private static void policies(TopicPolicies policies, String topic) throws Exception {
        Check.equal(null, policies.getMaxProducers(topic), "a limit that was not set");
        Check.equal(0, policies.getMaxProducers(topic, true), "the broker's");
        policies.setMaxProducers(topic, 3);
        policies.setRetention(topic, new RetentionPolicies(10, 20));
        policies.setMessageTTL(topic, 60);
        policies.setSubscriptionTypesEnabled(topic, Set.of(SubscriptionType.Shared));
        BacklogQuota quota = BacklogQuota.builder().limitSize(1000).retentionPolicy(RetentionPolicy.producer_exception).build();
        policies.setBacklogQuota(topic, quota, BacklogQuotaType.destination_storage);
        Check.equal(3, policies.getMaxProducers(topic), "producers");
        Check.equal(new RetentionPolicies(10, 20), policies.getRetention(topic), "retention");
        Check.equal(60, policies.getMessageTTL(topic), "time to live");
        Check.equal(Set.of(SubscriptionType.Shared), policies.getSubscriptionTypesEnabled(topic), "types");
        Check.equal(quota, policies.getBacklogQuotaMap(topic).get(BacklogQuotaType.destination_storage), "quota");
        policies.removeMaxProducers(topic);
        Check.equal(null, policies.getMaxProducers(topic), "a limit that was removed");
    }

    /** Ten messages published, four acknowledged. */
    private static void stats(Main.World world, String topic) throws Exception {
        try (Producer<byte[]> producer = world.client().newProducer().topic(topic).enableBatching(false).create();
                Consumer<byte[]> consumer = world.client().newConsumer().topic(topic).subscriptionName("sub").subscribe()) {
            for (int index = 0; index < 10; index++) {
                producer.send(new byte[100]);
            }
            for (int index = 0; index < 4; index++) {
                consumer.acknowledgeAsync(consumer.receive()).get();
            }
            TopicStats stats = world.admin().topics().getStats(topic);
            Check.equal(10L, stats.getMsgInCounter(), "messages in");
            Check.equal(1, stats.getPublishers().size(), "producers");
            SubscriptionStats subscription = stats.getSubscriptions().get("sub");
            Check.equal("Exclusive", subscription.getType(), "type");
            Check.equal(1, subscription.getConsumers().size(), "consumers");
            // An acknowledgement without a receipt is on its way for a moment.
            long deadline = System.nanoTime() + 10_000_000_000L;
            while (subscription.getMsgBacklog() != 6 && System.nanoTime() < deadline) {
                Thread.sleep(5);
                subscription = world.admin().topics().getStats(topic).getSubscriptions().get("sub");
            }
            Check.equal(6L, subscription.getMsgBacklog(), "backlog");
            Check.equal(1, world.admin().topics().peekMessages(topic, "sub", 1).size(), "peeked");
        }
        world.admin().topics().skipMessages(topic, "sub", 2);
        backlog(world, topic, 4);
        world.admin().topics().resetCursor(topic, "sub", MessageId.earliest);
        backlog(world, topic, 10);
        world.admin().topics().skipAllMessages(topic, "sub");
        backlog(world, topic, 0);
    }

    private static void backlog(Main.World world, String topic, long expected) throws Exception {
        long found = world.admin().topics().getStats(topic).getSubscriptions().get("sub").getMsgBacklog();
        Check.equal(expected, found, "backlog");
    }

    private Administration() {}
}
