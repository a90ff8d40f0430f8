package hulse.e2e;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

import org.apache.pulsar.client.admin.PulsarAdminException;
import org.apache.pulsar.client.api.ClientBuilder;
import org.apache.pulsar.client.api.Consumer;
import org.apache.pulsar.client.api.Message;
import org.apache.pulsar.client.api.Producer;
import org.apache.pulsar.client.api.PulsarClient;
import org.apache.pulsar.client.api.PulsarClientException;
import org.apache.pulsar.client.api.Schema;
import org.apache.pulsar.client.api.SubscriptionType;
import org.apache.pulsar.client.api.transaction.Transaction;

/**
 * Two subscriptions of the topic {@code input} copy it to {@code left} and {@code right} until nothing is left, whatever happens to the
 * server. They remember nothing: that each message is copied once is the server's doing. Prints {@code round} for each commit.
 */
final class Transforming {
    private static final int MESSAGES = 4;
    private static final int PATIENCE_MS = 2000;

    static void run(Main.World world) throws Exception {
        PulsarClient client = impatient(world).enableTransaction(true).build();
        List<FutureTask<Void>> workers = new ArrayList<>();
        for (SubscriptionType type : List.of(SubscriptionType.Shared, SubscriptionType.Exclusive)) {
            List<Producer<String>> outputs = new ArrayList<>();
            for (String topic : List.of("left", "right")) {
                outputs.add(client.newProducer(Schema.STRING).topic(topic).sendTimeout(0, TimeUnit.SECONDS).create());
            }
            workers.add(new FutureTask<>(() -> work(world, client, type, outputs)));
        }
        workers.forEach(worker -> new Thread(worker).start());
        for (FutureTask<Void> worker : workers) {
            worker.get();
        }
    }

    private static Void work(Main.World world, PulsarClient client, SubscriptionType type, List<Producer<String>> outputs)
            throws Exception {
        while (true) {
            // After a failure a new consumer gets whatever is not committed. It has a client of its own: a subscription that a kill
            // interrupts may never return, and leave a consumer connected that nobody can close.
            PulsarClient consuming = impatient(world).build();
            try {
                Consumer<String> consumer = consuming.newConsumer(Schema.STRING)
                        .topic("input")
                        .subscriptionName(type.name())
                        .subscriptionType(type)
                        .subscribeAsync()
                        .get(10, TimeUnit.SECONDS);
                while (true) {
                    Message<String> first = consumer.receive(100, TimeUnit.MILLISECONDS);
                    if (first != null) {
                        round(client, consumer, type, first, outputs);
                    } else if (world.admin().topics().getStats("input").getSubscriptions().get(type.name()).getMsgBacklog() == 0) {
                        return null;
                    }
                }
            } catch (ExecutionException | TimeoutException | PulsarClientException | PulsarAdminException error) {
                System.out.println("again " + type + ": " + error);
            } finally {
                // Its connections go at once, its threads take up to 15 s.
                new Thread(new FutureTask<>(() -> {
                    consuming.shutdown();
                    return null;
                })).start();
            }
        }
    }

    private static void round(
            PulsarClient client, Consumer<String> consumer, SubscriptionType type, Message<String> first, List<Producer<String>> outputs)
            throws Exception {
        Transaction transaction = await(client.newTransaction().withTransactionTimeout(PATIENCE_MS, TimeUnit.MILLISECONDS).build());
        try {
            Message<String> message = first;
            for (int taken = 1; message != null; taken++) {
                for (Producer<String> output : outputs) {
                    output.newMessage(transaction).value(type + " " + message.getValue()).sendAsync();
                }
                await(type == SubscriptionType.Shared
                        ? consumer.acknowledgeAsync(message.getMessageId(), transaction)
                        : consumer.acknowledgeCumulativeAsync(message.getMessageId(), transaction));
                message = taken < MESSAGES ? consumer.receive(10, TimeUnit.MILLISECONDS) : null;
            }
        } catch (Exception error) {
            transaction.abort();
            throw error;
        }
        await(transaction.commit());
        System.out.println("round");
    }

    private static ClientBuilder impatient(Main.World world) {
        return PulsarClient.builder()
                .serviceUrl(world.serviceUrl())
                .startingBackoffInterval(20, TimeUnit.MILLISECONDS)
                .maxBackoffInterval(100, TimeUnit.MILLISECONDS);
    }

    private static <T> T await(CompletableFuture<T> future) throws Exception {
        return future.get(PATIENCE_MS, TimeUnit.MILLISECONDS);
    }

    private Transforming() {}
}
