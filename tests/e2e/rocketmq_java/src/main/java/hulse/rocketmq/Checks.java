package hulse.rocketmq;

import static hulse.rocketmq.Clients.bodies;
import static hulse.rocketmq.Clients.body;
import static hulse.rocketmq.Clients.equal;
import static hulse.rocketmq.Clients.message;
import static hulse.rocketmq.Clients.start;
import static hulse.rocketmq.Clients.until;

import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicReference;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.IntStream;
import org.apache.rocketmq.client.consumer.DefaultLitePullConsumer;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.MessageSelector;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.common.compression.CompressionType;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.remoting.protocol.heartbeat.MessageModel;

/**
 * Runs all checks side by side. The arguments are the address of an open server, and that of the TLS port of one with
 * authorization, where the access key `shop` with the secret `s3cret` may use only the topic `a`. The delay levels of the
 * first are `1s 1s 1s 2s`.
 */
public final class Checks {
    private interface Check {
        void run(Clients clients) throws Exception;
    }

    public static void main(String[] arguments) throws Exception {
        var open = new Clients(arguments[0], false, null, null);
        Map<String, Check> checks = Map.of(
                "tags", Checks::tags,
                "kinds of sends", Checks::kindsOfSends,
                "retries", Checks::retries,
                "order", Checks::order,
                "transactions", Checks::transactions,
                "offsets", Checks::offsets,
                "broadcast", Checks::broadcast,
                "signatures", clients -> signatures(arguments[1]));
        var running = new ArrayList<Future<Boolean>>();
        var threads = Executors.newCachedThreadPool();
        checks.forEach((name, check) -> running.add(threads.submit(() -> {
            try {
                check.run(open);
                return true;
            } catch (Throwable failure) {
                System.out.println("FAILED: " + name);
                failure.printStackTrace(System.out);
                return false;
            }
        })));
        boolean passed = true;
        for (var check : running) {
            passed &= check.get();
        }
        Runtime.getRuntime().halt(passed ? 0 : 1);
    }

    static void tags(Clients clients) throws Exception {
        var producer = clients.producer();
        var queue = producer.fetchPublishMessageQueues("T").get(0);
        for (String tag : new String[] {"tagB", null, "tagA"}) {
            var message = message("T", String.valueOf(tag));
            if (tag != null) {
                message.setTags(tag);
            }
            producer.send(message, queue);
        }
        var received = new CopyOnWriteArrayList<MessageExt>();
        start(clients.consumer("tags", "T", "tagA || other"), received::add);
        until("the tagged message", () -> !received.isEmpty());
        equal(bodies(received), List.of("tagA"));
        equal(received.get(0).getQueueOffset(), 2L);

        var selected = new CopyOnWriteArrayList<MessageExt>();
        var selecting = clients.consumer("selecting", "T", "*");
        selecting.subscribe("T", MessageSelector.bySql("TAGS IS NOT NULL AND TAGS IN ('tagA', 'other')"));
        start(selecting, selected::add);
        until("the selected message", () -> !selected.isEmpty());
        equal(bodies(selected), List.of("tagA"));

        var bySql = clients.consumer("sql", "T", "*");
        bySql.subscribe("T", MessageSelector.bySql("a >"));
        try {
            start(bySql, received::add);
            throw new AssertionError("a malformed filter in SQL92 was accepted");
        } catch (MQClientException expected) {
            equal(expected.getMessage().contains("SQL92"), true);
        }
    }

    static void kindsOfSends(Clients clients) throws Exception {
        var producer = clients.producer();
        var plain = message("kinds", "plain");
        plain.setKeys("key");
        plain.setFlag(7);
        plain.putUserProperty("own", "valué");
        var result = producer.send(plain);
        var expected = new ArrayList<>(List.of("plain", "one-way", "batch1", "batch2", "by level", "by time"));
        producer.sendOneway(message("kinds", "one-way"));
        producer.send(List.of(message("kinds", "batch1"), message("kinds", "batch2")));
        for (var codec : CompressionType.values()) {
            producer.setCompressType(codec);
            expected.add(codec.name().repeat(50_000));
            producer.send(message("kinds", codec.name().repeat(50_000)));
        }
        var byLevel = message("kinds", "by level");
        byLevel.setDelayTimeLevel(4);
        var byTime = message("kinds", "by time");
        long sentMs = System.currentTimeMillis();
        byTime.setDeliverTimeMs(sentMs + 2000);
        producer.send(byLevel);
        producer.send(byTime);

        var received = new ConcurrentHashMap<String, MessageExt>();
        start(clients.consumer("kinds", "kinds", "*"), message -> received.put(body(message), message) == null);
        until("all kinds of messages", () -> received.keySet().containsAll(expected));
        var found = received.get("plain");
        equal(List.of(found.getKeys(), found.getFlag(), found.getUserProperty("own")), List.of("key", 7, "valué"));
        equal(List.of(found.getMsgId(), found.getQueueOffset()), List.of(result.getMsgId(), result.getQueueOffset()));
        equal(body(producer.viewMessage("kinds", result.getOffsetMsgId())), "plain");
        equal(received.get("by level").getStoreTimestamp() >= sentMs + 2000, true);
        equal(received.get("by time").getStoreTimestamp() >= sentMs + 2000, true);
    }

    static void retries(Clients clients) throws Exception {
        var producer = clients.producer();
        producer.send(message("retried", "third time"));
        String id = producer.send(message("retried", "never")).getMsgId();
        var attempts = new CopyOnWriteArrayList<MessageExt>();
        var consumer = clients.consumer("retries", "retried", "*");
        consumer.setMaxReconsumeTimes(2);
        start(consumer, message -> attempts.add(message) && body(message).equals("third time") && message.getReconsumeTimes() == 2);
        var dead = new CopyOnWriteArrayList<MessageExt>();
        start(clients.consumer("dead", "%DLQ%retries", "*"), dead::add);
        until("the dead letter", () -> !dead.isEmpty() && attempts.size() >= 6);
        equal(bodies(dead), List.of("never"));
        equal(List.of(dead.get(0).getMsgId(), dead.get(0).getProperty("RETRY_TOPIC")), List.of(id, "retried"));
        var third = attempts.stream().filter(message -> body(message).equals("third time")).toList();
        equal(third.stream().map(message -> message.getTopic() + message.getReconsumeTimes()).toList(), List.of("retried0", "retried1", "retried2"));
        equal(third.get(1).getStoreTimestamp() - third.get(0).getStoreTimestamp() >= 1000, true);
        equal(third.get(2).getStoreTimestamp() - third.get(1).getStoreTimestamp() >= 2000, true);
    }

    /** The consumer that gets message 30 first stops there and loses its connections, as if it had been killed. */
    @SuppressWarnings("deprecation")
    static void order(Clients clients) throws Exception {
        var producer = clients.producer();
        var consumed = new CopyOnWriteArrayList<Integer>();
        var victim = new AtomicReference<DefaultMQPushConsumer>();
        for (int member = 0; member < 2; member++) {
            var consumer = clients.consumer("order", "ordered", "*");
            consumer.setMaxReconsumeTimes(1);
            consumer.setSuspendCurrentQueueTimeMillis(10);
            consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
                if (body(messages.get(0)).equals("poison")) {
                    return ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT;
                }
                int number = Integer.parseInt(body(messages.get(0)));
                while (number == 30 && (victim.compareAndSet(null, consumer) || victim.get() == consumer)) {
                    LockSupport.park();
                }
                consumed.add(number);
                return ConsumeOrderlyStatus.SUCCESS;
            });
            consumer.start();
        }
        for (int number = 0; number <= 100; number++) {
            var message = message("ordered", number < 100 ? String.valueOf(number) : "poison");
            producer.send(message, (queues, any, key) -> queues.get(key.hashCode() % queues.size()), "k");
        }
        until("message 30", () -> victim.get() != null);
        victim.get().getDefaultMQPushConsumerImpl().getmQClientFactory().getMQClientAPIImpl().shutdown();
        until("the last message", () -> consumed.contains(99));
        equal(consumed.stream().distinct().toList(), IntStream.range(0, 100).boxed().toList());
        var dead = new CopyOnWriteArrayList<MessageExt>();
        start(clients.consumer("dead-of-order", "%DLQ%order", "*"), dead::add);
        until("the dead letter", () -> bodies(dead).contains("poison"));
    }

    static void transactions(Clients clients) throws Exception {
        var received = new CopyOnWriteArrayList<MessageExt>();
        var checks = new CopyOnWriteArrayList<String>();
        var isDecided = new AtomicBoolean();
        var producer = clients.transactional("transactions", message -> {
            checks.add(body(message));
            return switch (body(message)) {
                case "rolled back" -> LocalTransactionState.ROLLBACK_MESSAGE;
                case "committed" -> LocalTransactionState.COMMIT_MESSAGE;
                default -> isDecided.get() ? LocalTransactionState.COMMIT_MESSAGE : LocalTransactionState.UNKNOW;
            };
        });
        start(clients.consumer("transactions", "decided", "*"), received::add);
        producer.sendMessageInTransaction(message("decided", "rolled back"), LocalTransactionState.ROLLBACK_MESSAGE);
        producer.sendMessageInTransaction(message("decided", "checked"), LocalTransactionState.UNKNOW);
        producer.sendMessageInTransaction(message("decided", "committed"), LocalTransactionState.COMMIT_MESSAGE);
        until("two checks", () -> !received.isEmpty() && checks.stream().filter("checked"::equals).count() >= 2);
        equal(bodies(received), List.of("committed"));
        isDecided.set(true);
        until("the checked message", () -> received.size() >= 2);
        equal(bodies(received), List.of("checked", "committed"));
    }

    /** A group goes on within a batch, where its last member has stopped. */
    static void offsets(Clients clients) throws Exception {
        var producer = clients.producer();
        var queue = producer.fetchPublishMessageQueues("resumed").get(1);
        producer.send(IntStream.range(0, 5).mapToObj(number -> message("resumed", "" + number)).toList(), queue);
        for (var expected : List.of(List.of("0", "1"), List.of("2", "3"), List.of("4"))) {
            var consumer = clients.configured(new DefaultLitePullConsumer("offsets"));
            consumer.setAutoCommit(false);
            consumer.setPullBatchSize(2);
            consumer.setPullThreadNums(1);
            consumer.start();
            consumer.assign(List.of(queue));
            var messages = consumer.poll(Clients.PATIENCE_MS);
            equal(bodies(messages), expected);
            long next = messages.get(messages.size() - 1).getQueueOffset() + 1;
            consumer.commit(Map.<MessageQueue, Long>of(queue, next), true);
            until("the commit", () -> {
                var store = consumer.getOffsetStore();
                var fromBroker = org.apache.rocketmq.client.consumer.store.ReadOffsetType.READ_FROM_STORE;
                store.updateConsumeOffsetToBroker(queue, next, false);
                return store.readOffset(queue, fromBroker) == next;
            });
            equal(consumer.offsetForTimestamp(queue, 0L), 0L);
            consumer.shutdown();
        }
    }

    static void broadcast(Clients clients) throws Exception {
        clients.producer().send(message("news", "for all"));
        for (int member = 0; member < 2; member++) {
            var received = new CopyOnWriteArrayList<MessageExt>();
            var consumer = clients.consumer("broadcast", "news", "*");
            consumer.setMessageModel(MessageModel.BROADCASTING);
            start(consumer, received::add);
            until("the broadcast", () -> bodies(received).equals(List.of("for all")));
        }
    }

    static void signatures(String address) throws Exception {
        var shop = new Clients(address, true, "shop", "s3cret");
        var producer = shop.producer();
        producer.send(message("a", "signed"));
        var received = new CopyOnWriteArrayList<MessageExt>();
        start(shop.consumer("shop", "a", "*"), received::add);
        until("the signed message", () -> bodies(received).equals(List.of("signed")));
        var forger = new Clients(address, true, "shop", "guessed").producer();
        for (var refused : Map.of(producer, "b", forger, "a").entrySet()) {
            try {
                refused.getKey().fetchPublishMessageQueues(refused.getValue());
                throw new AssertionError("a route was given for " + refused.getValue());
            } catch (MQClientException expected) {
                equal(((MQClientException) expected.getCause()).getResponseCode(), 16);
            }
        }
    }
}
