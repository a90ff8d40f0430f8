package hulse.e2e;

import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

import org.apache.pulsar.client.admin.PulsarAdmin;
import org.apache.pulsar.client.api.PulsarClient;

/**
 * Scenarios of the official Java client and administration client, each judged by exact counts and order.
 *
 * <p>{@code Main SERVICE_URL ADMIN_URL [SCENARIO...]} runs the named ones, or all short ones. Prints a line for each; the exit
 * code is 1 if any failed. {@code million} (with the property {@code messages}) is long and runs only when named.
 */
public final class Main {
    /** What a scenario needs from outside. Producers have clients of their own, so that they do not share a connection. */
    record World(PulsarClient client, PulsarClient[] producing, PulsarAdmin admin, String serviceUrl) {}

    interface Scenario {
        void run(World world) throws Exception;
    }

    private static final Map<String, Scenario> SHORT = new LinkedHashMap<>();

    static {
        SHORT.put("administration", Administration::run);
        SHORT.put("subscription-types", Exchanges::everySubscriptionType);
        SHORT.put("receiver-queues", Exchanges::receiverQueues);
        SHORT.put("compression", Exchanges::compression);
        SHORT.put("chunks", Exchanges::chunks);
        SHORT.put("partitions", Exchanges::partitions);
        SHORT.put("patterns", Exchanges::patterns);
        SHORT.put("redelivery", Exchanges::redelivery);
        SHORT.put("dead-letters", Exchanges::deadLetters);
        SHORT.put("reader", Positions::reader);
        SHORT.put("seek", Positions::seek);
        SHORT.put("random-seeks", Positions::randomSeeks);
        SHORT.put("rollback", Positions::rollback);
        SHORT.put("operations", Operations::run);
        SHORT.put("end-of-topic", Operations::endOfTopic);
        SHORT.put("schemas", Schemas::run);
        SHORT.put("transactions", Transactions::run);
    }

    /** These are long, or need a server that is prepared for them. */
    private static final Map<String, Scenario> NAMED = Map.of(
            "million", Exchanges::million,
            "drawn-names", Names::drawn,
            "no-transactions", Operations::transactions,
            "transform", Transforming::run,
            "leave", Transactions::leave,
            "take-over", Transactions::takeOver,
            "transaction-times", TransactionCosts::times,
            "abort", TransactionCosts::abort,
            "hold", TransactionCosts::hold);

    public static void main(String[] arguments) throws Exception {
        List<String> all = List.of(arguments);
        List<String> named = all.size() > 2 ? all.subList(2, all.size()) : List.copyOf(SHORT.keySet());
        int failed = 0;
        try (PulsarClient client = client(all.get(0));
                PulsarClient first = client(all.get(0));
                PulsarClient second = client(all.get(0));
                PulsarAdmin admin = PulsarAdmin.builder().serviceHttpUrl(all.get(1)).build()) {
            World world = new World(client, new PulsarClient[] {first, second}, admin, all.get(0));
            for (String name : named) {
                long started = System.nanoTime();
                try {
                    scenario(name).run(world);
                    System.out.printf("ok %s %.1f s%n", name, (System.nanoTime() - started) / 1e9);
                } catch (Exception | AssertionError error) {
                    failed++;
                    System.out.printf("FAILED %s: %s%n", name, error);
                    for (Throwable cause = error; cause != null; cause = cause.getCause()) {
                        System.out.println("  " + cause);
                        Arrays.stream(cause.getStackTrace()).filter(frame -> frame.getClassName().startsWith("hulse"))
                                .forEach(frame -> System.out.println("    " + frame));
                    }
                }
            }
        }
        // A client thread that hangs must not keep the verdict back.
        System.exit(failed == 0 ? 0 : 1);
    }

    private static PulsarClient client(String serviceUrl) throws Exception {
        return PulsarClient.builder().serviceUrl(serviceUrl).build();
    }

    private static Scenario scenario(String name) {
        Scenario found = SHORT.getOrDefault(name, NAMED.get(name));
        if (found == null) {
            throw new IllegalArgumentException("no scenario `" + name + "`: expected one of " + SHORT.keySet() + " or " + NAMED.keySet());
        }
        return found;
    }

    private Main() {}
}
