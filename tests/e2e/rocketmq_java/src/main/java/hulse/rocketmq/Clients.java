package hulse.rocketmq;

import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.function.Function;
import java.util.function.Predicate;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeConcurrentlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerConcurrently;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.remoting.RPCHook;

/** Builds clients of one name server. Each has a connection of its own. The access key may be null. */
record Clients(String nameServer, boolean tls, String accessKey, String secretKey) {
    /** For hangs, not for speed. */
    static final int PATIENCE_MS = 120_000;

    <T extends ClientConfig> T configured(T client) {
        client.setNamesrvAddr(nameServer);
        client.setInstanceName(UUID.randomUUID().toString());
        client.setUseTLS(tls);
        client.setMqClientApiTimeout(PATIENCE_MS);
        client.setHeartbeatBrokerInterval(2000);
        client.setPersistConsumerOffsetInterval(500);
        return client;
    }

    RPCHook hook() {
        return accessKey == null ? null : new AclClientRPCHook(new SessionCredentials(accessKey, secretKey));
    }

    DefaultMQProducer producer() throws Exception {
        return started(new DefaultMQProducer("producers", hook()));
    }

    /** The argument of a send is the outcome of its local transaction. */
    TransactionMQProducer transactional(String group, Function<MessageExt, LocalTransactionState> check) throws Exception {
        var producer = new TransactionMQProducer(group, hook());
        producer.setTransactionListener(new TransactionListener() {
            @Override
            public LocalTransactionState executeLocalTransaction(Message message, Object outcome) {
                return (LocalTransactionState) outcome;
            }

            @Override
            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                return check.apply(message);
            }
        });
        return started(producer);
    }

    @SuppressWarnings("deprecation")
    private <T extends DefaultMQProducer> T started(T producer) throws Exception {
        configured(producer).setSendMsgTimeout(PATIENCE_MS);
        producer.start();
        // `fetchPublishMessageQueues` has a timeout of its own, six seconds, which no public setting changes.
        producer.getDefaultMQProducerImpl().getMqClientFactory().getMQAdminImpl().setTimeoutMillis(PATIENCE_MS);
        return producer;
    }

    /** Returns a consumer without a listener, which is not started. */
    DefaultMQPushConsumer consumer(String group, String topic, String tags) throws Exception {
        var consumer = configured(new DefaultMQPushConsumer(group, hook()));
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setConsumeThreadMin(2);
        consumer.setConsumeThreadMax(2);
        consumer.subscribe(topic, tags);
        return consumer;
    }

    /** Starts a consumer. A message for which `consume` returns false is to be retried. */
    static DefaultMQPushConsumer start(DefaultMQPushConsumer consumer, Predicate<MessageExt> consume) throws Exception {
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> consume.test(messages.get(0))
                ? ConsumeConcurrentlyStatus.CONSUME_SUCCESS
                : ConsumeConcurrentlyStatus.RECONSUME_LATER);
        consumer.start();
        return consumer;
    }

    static Message message(String topic, String body) {
        return new Message(topic, body.getBytes(StandardCharsets.UTF_8));
    }

    static String body(Message message) {
        return new String(message.getBody(), StandardCharsets.UTF_8);
    }

    static List<String> bodies(List<MessageExt> messages) {
        return messages.stream().map(Clients::body).sorted().toList();
    }

    static void until(String what, Callable<Boolean> condition) throws Exception {
        for (long deadline = System.currentTimeMillis() + PATIENCE_MS; !condition.call(); Thread.sleep(20)) {
            if (System.currentTimeMillis() > deadline) {
                throw new AssertionError("waited in vain for " + what);
            }
        }
    }

    static void equal(Object found, Object expected) {
        if (!expected.equals(found)) {
            throw new AssertionError("expected " + expected + ", but found " + found);
        }
    }
}
