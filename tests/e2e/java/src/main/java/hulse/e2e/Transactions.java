package hulse.e2e;

import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;

import org.apache.pulsar.client.admin.PulsarAdmin;
import org.apache.pulsar.client.admin.PulsarAdminException;
import org.apache.pulsar.client.api.Consumer;
import org.apache.pulsar.client.api.Message;
import org.apache.pulsar.client.api.MessageId;
import org.apache.pulsar.client.api.MessageIdAdv;
import org.apache.pulsar.client.api.Producer;
import org.apache.pulsar.client.api.PulsarClient;
import org.apache.pulsar.client.api.PulsarClientException;
import org.apache.pulsar.client.api.Reader;
import org.apache.pulsar.client.api.Schema;
import org.apache.pulsar.client.api.SubscriptionInitialPosition;
import org.apache.pulsar.client.api.SubscriptionType;
import org.apache.pulsar.client.api.transaction.Transaction;
import org.apache.pulsar.client.api.transaction.TxnID;
import org.apache.pulsar.shade.org.apache.pulsar.client.impl.PulsarClientImpl;

/** The client's and the administration's API for transactions. That nothing else comes is shown by a `.` behind the rest. */
final class Transactions {
    static void run(Main.World world) throws Exception {
        try (PulsarClient client = client(world)) {
            producedTogether(client);
            for (SubscriptionType type : SubscriptionType.values()) {
                acknowledged(client, world.admin(), type);
            }
            cumulatively(client);
            timeOut(client);
            administration(client, world.admin());
        }
    }

    private static void producedTogether(PulsarClient client) throws Exception {
        List<Producer<String>> producers = List.of(producer(client, "together-1"), producer(client, "together-2"));
        for (String value : List.of("a", "aborted", "b", "aborted")) {
            Transaction transaction = begin(client);
            for (Producer<String> producer : producers) {
                producer.newMessage(transaction).value(value).send();
            }
            (value.equals("aborted") ? transaction.abort() : transaction.commit()).get();
        }
        for (Producer<String> producer : producers) {
            Transaction open = begin(client);
            producer.newMessage(open).value("c").send();
            producer.send("d");
            Check.equal("a b", readAll(client, producer.getTopic()), "while one is open");
            open.commit().get();
            Check.equal("a b c d", readAll(client, producer.getTopic()), "when it is committed");
        }
    }

    /** Two transactions share a batch, and the topic is loaded anew while they do. */
    private static void acknowledged(PulsarClient client, PulsarAdmin admin, SubscriptionType type) throws Exception {
        String topic = "acknowledged-" + type;
        Consumer<String> consumer = consumer(client, topic, "s", type);
        Producer<String> producer = producer(client, topic);
        batch(client, topic, "a b c");
        List<MessageId> ids = expect(consumer, "a b c");
        Transaction committed = begin(client), aborted = begin(client);
        consumer.acknowledgeAsync(List.of(ids.get(0), ids.get(2)), committed).get();
        consumer.acknowledgeAsync(ids.get(1), aborted).get();
        conflicts(client, consumer, ids.get(0));
        consumer.close();
        admin.topics().unload(topic);

        consumer = consumer(client, topic, "s", type);
        producer.send(".");
        expect(consumer, ".");
        committed.commit().get();
        conflicts(client, consumer, ids.get(2));
        aborted.abort().get();
        producer.send("end");
        expect(consumer, "b end");
    }

    private static void conflicts(PulsarClient client, Consumer<String> consumer, MessageId id) throws Exception {
        Transaction other = begin(client);
        Throwable error = consumer.acknowledgeAsync(id, other).handle((done, failure) -> failure).get();
        Check.that(
                error != null && error.getCause() instanceof PulsarClientException.TransactionConflictException,
                "expected a conflict, found " + error);
        other.abort().get();
    }

    private static void cumulatively(PulsarClient client) throws Exception {
        Consumer<String> consumer = consumer(client, "cumulatively", "s", SubscriptionType.Exclusive);
        batch(client, "cumulatively", "a b");
        batch(client, "cumulatively", "c d e");
        Transaction aborted = begin(client), committed = begin(client);
        consumer.acknowledgeCumulativeAsync(expect(consumer, "a b c d e").get(4), aborted).get();
        aborted.abort().get();
        consumer.redeliverUnacknowledgedMessages();
        consumer.acknowledgeCumulativeAsync(expect(consumer, "a b c d e").get(2), committed).get();
        committed.commit().get();
        consumer.close();
        expect(consumer(client, "cumulatively", "s", SubscriptionType.Exclusive), "d e");
    }

    private static void timeOut(PulsarClient client) throws Exception {
        Consumer<String> consumer = consumer(client, "time-out", "s", SubscriptionType.Shared);
        Producer<String> producer = producer(client, "time-out");
        producer.send("a");
        MessageId id = expect(consumer, "a").get(0);
        Transaction transaction = client.newTransaction().withTransactionTimeout(3, TimeUnit.SECONDS).build().get();
        producer.newMessage(transaction).value("never").send();
        consumer.acknowledgeAsync(id, transaction).get();
        expect(consumer, "a");
        producer.send(".");
        expect(consumer, ".");
        Check.fails(ExecutionException.class, () -> transaction.commit().get(), "a commit behind the time-out");
    }

    private static void administration(PulsarClient client, PulsarAdmin admin) throws Exception {
        String topic = "persistent://public/default/looked-at";
        Consumer<String> consumer = consumer(client, topic, "s", SubscriptionType.Exclusive);
        Producer<String> producer = producer(client, topic);
        MessageIdAdv first = (MessageIdAdv) producer.send("a");
        String at = first.getLedgerId() + ":";
        Transaction transaction = begin(client);
        consumer.acknowledgeCumulativeAsync(expect(consumer, "a").get(0), transaction).get();
        consumer.close();
        producer.newMessage(transaction).value("b").send();
        TxnID id = transaction.getTxnID();
        int coordinator = (int) id.getMostSigBits();

        var all = admin.transactions();
        int count = all.listTransactionCoordinators().size();
        Check.equal(count, all.getCoordinatorStats().size(), "coordinators");
        Check.equal(1L, all.getCoordinatorStatsById(coordinator).ongoingTxnSize, "open transactions");
        Check.equal(Set.of(id.toString()), all.getSlowTransactions(0, TimeUnit.SECONDS).keySet(), "slow ones");
        Check.equal(Set.of(), all.getSlowTransactions(1, TimeUnit.HOURS).keySet(), "very slow ones");
        var metadata = all.getTransactionMetadata(id);
        Check.equal("OPEN", metadata.status, "status");
        Check.equal(at + 1, metadata.producedPartitions.get(topic).startPosition, "first message");
        Check.equal(at + 0, metadata.ackedPartitions.get(topic).get("s").cumulativeAckPosition, "acknowledged");
        Check.equal(at + 0, all.getTransactionInPendingAckStats(id, topic, "s").cumulativeAckPosition, "acknowledged");
        Check.equal(at + 0, all.getTransactionBufferStats(topic, true).maxReadPosition, "last readable");
        Check.equal(1L, all.getPendingAckStats(topic, "s", true).ongoingTxnSize, "holding transactions");
        var state = all.getPositionStatsInPendingAck(topic, "s", first.getLedgerId(), 0L, null).state;
        Check.equal("PendingAck", state.name(), "state of the message");
        var acks = all.getPendingAckInternalStats(topic, "s", false).pendingAckLogStats;
        Check.equal(1L, acks.managedLedgerInternalStats.numberOfEntries, "records");
        var log = all.getCoordinatorInternalStats(coordinator, false).transactionLogStats;
        Check.equal(Set.of("transaction.subscription"), log.managedLedgerInternalStats.cursors.keySet(), "cursors");
        Check.equal(1L, admin.topics().getStats(topic).getSubscriptions().get("s").getMsgBacklog(), "backlog");
        Check.equal(1, admin.topics().peekMessages(topic, "s", 2).size(), "messages to peek at");

        all.abortTransaction(id);
        Check.that(all.getTransactionInBufferStats(id, topic).aborted, "it is aborted");
        Check.equal(1, admin.topics().peekMessages(topic, "s", 2).size(), "messages to peek at");
        Check.fails(PulsarAdminException.NotFoundException.class, () -> all.getTransactionMetadata(id), "it is over");
        Check.fails(ExecutionException.class, () -> transaction.commit().get(), "a commit of what is aborted");
        all.scaleTransactionCoordinators(count + 1);
        Check.equal(count + 1, all.getCoordinatorStats().size(), "coordinators");
    }

    /** Leaves a committed, an aborted and an open transaction for {@link #takeOver}. */
    static void leave(Main.World world) throws Exception {
        try (PulsarClient client = client(world)) {
            Consumer<String> consumer = consumer(client, System.getProperty("topic") + "-in", "s", SubscriptionType.Shared);
            consumer(client, System.getProperty("topic"), "s", SubscriptionType.Shared).close();
            Producer<String> input = producer(client, consumer.getTopic());
            Producer<String> output = producer(client, System.getProperty("topic"));
            for (String value : List.of("committed", "open", "aborted")) {
                input.send(value);
                Transaction transaction = beginInCompany(client);
                consumer.acknowledgeAsync(expect(consumer, value).get(0), transaction).get();
                output.newMessage(transaction).value(value).send();
                switch (value) {
                    case "committed" -> transaction.commit().get();
                    case "aborted" -> transaction.abort().get();
                    default -> System.out.println("open " + transaction.getTxnID());
                }
            }
        }
    }

    /** So many others as the property {@code company} says begin at the same time and are committed: their records may share entries. */
    private static Transaction beginInCompany(PulsarClient client) throws Exception {
        var others = Stream.generate(() -> client.newTransaction().withTransactionTimeout(10, TimeUnit.MINUTES).build())
                .limit(Long.getLong("company", 0))
                .toList();
        Transaction transaction = begin(client);
        for (var ended : others.stream().map(other -> other.thenCompose(Transaction::commit)).toList()) {
            ended.get();
        }
        return transaction;
    }

    /** At another broker: commits what {@link #leave} left open. */
    static void takeOver(Main.World world) throws Exception {
        try (PulsarClient client = client(world)) {
            String topic = System.getProperty("topic");
            Consumer<String> input = consumer(client, topic + "-in", "s", SubscriptionType.Shared);
            Consumer<String> output = consumer(client, topic, "s", SubscriptionType.Shared);
            producer(client, topic).send(".");
            expect(input, "aborted");
            expect(output, "committed");
            TxnID open = new TxnID(Long.getLong("coordinator"), Long.getLong("sequence"));
            ((PulsarClientImpl) client).getTcClient().commit(open);
            expect(output, "open .");
            input.close();
            producer(client, topic + "-in").send(".");
            expect(consumer(client, topic + "-in", "s", SubscriptionType.Shared), "aborted .");
            Check.equal(2L, world.admin().topics().getStats(topic + "-in").getSubscriptions().get("s").getMsgBacklog(), "backlog");
        }
    }

    static PulsarClient client(Main.World world) throws Exception {
        return PulsarClient.builder().serviceUrl(world.serviceUrl()).enableTransaction(true).build();
    }

    static Transaction begin(PulsarClient client) throws Exception {
        return client.newTransaction().withTransactionTimeout(Long.getLong("minutes", 10), TimeUnit.MINUTES).build().get();
    }

    static Producer<String> producer(PulsarClient client, String topic) throws Exception {
        return client.newProducer(Schema.STRING).topic(topic).sendTimeout(0, TimeUnit.SECONDS).create();
    }

    static Consumer<String> consumer(PulsarClient client, String topic, String name, SubscriptionType type) throws Exception {
        return client.newConsumer(Schema.STRING)
                .topic(topic)
                .subscriptionName(name)
                .subscriptionType(type)
                .subscriptionInitialPosition(SubscriptionInitialPosition.Earliest)
                .subscribe();
    }

    private static void batch(PulsarClient client, String topic, String values) throws Exception {
        try (var producer = client.newProducer(Schema.STRING).topic(topic).batchingMaxPublishDelay(1, TimeUnit.HOURS).create()) {
            List.of(values.split(" ")).forEach(producer::sendAsync);
            producer.flush();
        }
    }

    static List<MessageId> expect(Consumer<String> consumer, String values) throws Exception {
        List<MessageId> ids = new ArrayList<>();
        for (String value : values.split(" ")) {
            Message<String> message = consumer.receive(30, TimeUnit.SECONDS);
            Check.equal(value, message == null ? null : message.getValue(), consumer.getTopic());
            ids.add(message.getMessageId());
        }
        return ids;
    }

    private static String readAll(PulsarClient client, String topic) throws Exception {
        try (Reader<String> reader = client.newReader(Schema.STRING).topic(topic).startMessageId(MessageId.earliest).create()) {
            List<String> values = new ArrayList<>();
            while (reader.hasMessageAvailable()) {
                Message<String> message = reader.readNext(30, TimeUnit.SECONDS);
                Check.that(message != null, "a message is said to come behind " + values);
                values.add(message.getValue());
            }
            return String.join(" ", values);
        }
    }

    private Transactions() {}
}
