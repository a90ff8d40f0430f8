package hulse.e2e;

import java.util.Arrays;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;

import org.apache.pulsar.client.api.Consumer;
import org.apache.pulsar.client.api.Producer;
import org.apache.pulsar.client.api.PulsarClient;
import org.apache.pulsar.client.api.SubscriptionType;
import org.apache.pulsar.client.api.transaction.Transaction;

/** Loads for measuring what transactions cost. */
final class TransactionCosts {
    private static final byte[] PAYLOAD = new byte[100];

    /** Medians of plain sends and of the same in a transaction, taken in turns; and the CPU of this process and of the one that {@code server} names. */
    static void times(Main.World world) throws Exception {
        try (PulsarClient client = Transactions.client(world)) {
            Producer<byte[]> plain = unbatched(client, "plain"), together = unbatched(client, "together");
            for (int messages : new int[] {1, 10_000}) {
                int runs = messages == 1 ? 5000 : 100;
                Times without = new Times(runs), with = new Times(runs);
                // The first half warms up.
                for (int run = -runs; run < runs; run++) {
                    without.take(run, messages > 1, () -> send(plain, null, messages));
                    with.take(run, messages > 1, () -> {
                        Transaction transaction = Transactions.begin(client);
                        send(together, transaction, messages);
                        return transaction.commit().get();
                    });
                }
                System.out.printf("%d messages, p50: plain %.3f ms, in a transaction %.3f ms, %.2f times%n",
                        messages, without.median(), with.median(), with.median() / without.median());
                if (messages > 1) {
                    System.out.printf("  CPU of the client %.1f and %.1f ms, of the server %.1f and %.1f ms%n",
                            without.clientMs / runs, with.clientMs / runs, without.serverMs / runs, with.serverMs / runs);
                }
            }
        }
    }

    /** So many transactions as the property {@code count} says, each with a message that a subscription keeps. */
    static void abort(Main.World world) throws Exception {
        try (PulsarClient client = Transactions.client(world)) {
            client.newConsumer().topic("aborted").subscriptionName("s").subscribe().close();
            Producer<byte[]> producer = unbatched(client, "aborted");
            int together = 200;
            Semaphore room = new Semaphore(together);
            AtomicReference<Throwable> failure = new AtomicReference<>();
            for (int left = Integer.getInteger("count"); left > 0; left--) {
                room.acquire();
                client.newTransaction().build()
                        .thenCompose(one -> producer.newMessage(one).value(PAYLOAD).sendAsync().thenCompose(id -> one.abort()))
                        .whenComplete((done, error) -> {
                            failure.compareAndSet(null, error);
                            room.release();
                        });
            }
            room.acquire(together);
            Check.equal(null, failure.get(), "failure");
        }
    }

    /** Leaves {@code count} subscriptions, in each of which an open transaction holds the first of two messages. */
    static void hold(Main.World world) throws Exception {
        try (PulsarClient client = Transactions.client(world)) {
            Producer<String> producer = Transactions.producer(client, "held");
            producer.send("held");
            producer.send("free");
            for (int index = 0; index < Integer.getInteger("count"); index++) {
                Consumer<String> consumer = Transactions.consumer(client, "held", "s" + index, SubscriptionType.Exclusive);
                consumer.acknowledgeAsync(Transactions.expect(consumer, "held").get(0), Transactions.begin(client)).get();
            }
        }
    }

    private static Producer<byte[]> unbatched(PulsarClient client, String topic) throws Exception {
        return client.newProducer().topic(topic).enableBatching(false).sendTimeout(0, TimeUnit.SECONDS).create();
    }

    private static Object send(Producer<byte[]> producer, Transaction transaction, int messages) throws Exception {
        CompletableFuture<?>[] sent = new CompletableFuture<?>[messages];
        for (int index = 0; index < messages; index++) {
            sent[index] = (transaction == null ? producer.newMessage() : producer.newMessage(transaction)).value(PAYLOAD).sendAsync();
        }
        return CompletableFuture.allOf(sent).get();
    }

    private static final class Times {
        private static final ProcessHandle SERVER = ProcessHandle.of(Long.getLong("server")).orElseThrow();

        private final double[] milliseconds;
        double clientMs, serverMs;

        Times(int runs) {
            milliseconds = new double[runs];
        }

        /** Runs below 0 do not count. CPU is known in steps of 10 ms, so only for long work. */
        void take(int run, boolean isLong, Callable<?> work) throws Exception {
            if (run >= 0 && isLong) {
                addCpu(-1);
            }
            long started = System.nanoTime();
            work.call();
            milliseconds[Math.max(run, 0)] = (System.nanoTime() - started) / 1e6;
            if (run >= 0 && isLong) {
                addCpu(1);
            }
        }

        double median() {
            return Arrays.stream(milliseconds).sorted().toArray()[milliseconds.length / 2];
        }

        private void addCpu(int sign) {
            clientMs += sign * ProcessHandle.current().info().totalCpuDuration().orElseThrow().toMillis();
            serverMs += sign * SERVER.info().totalCpuDuration().orElseThrow().toMillis();
        }
    }

    private TransactionCosts() {}
}
