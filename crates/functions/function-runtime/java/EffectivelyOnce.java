package hulse.function;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.Base64;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.ScheduledFuture;
import java.util.concurrent.TimeUnit;
import java.util.zip.CRC32;
import org.apache.pulsar.client.api.Consumer;
import org.apache.pulsar.client.api.ConsumerBuilder;
import org.apache.pulsar.client.api.Message;
import org.apache.pulsar.client.api.MessageId;
import org.apache.pulsar.client.api.MessageIdAdv;
import org.apache.pulsar.client.api.MessageListener;
import org.apache.pulsar.client.api.MessageRouter;
import org.apache.pulsar.client.api.Producer;
import org.apache.pulsar.client.api.ProducerBuilder;
import org.apache.pulsar.client.api.PulsarClientException;
import org.apache.pulsar.client.api.Schema;
import org.apache.pulsar.client.api.TopicMetadata;
import org.apache.pulsar.client.api.TypedMessageBuilder;
import org.apache.pulsar.client.impl.ConsumerBuilderImpl;
import org.apache.pulsar.client.impl.ProducerBuilderImpl;
import org.apache.pulsar.client.impl.PulsarClientImpl;
import org.apache.pulsar.client.impl.conf.ClientConfigurationData;
import org.apache.pulsar.functions.proto.Function.FunctionDetails;

/**
 * The client of an effectively-once function. It closes the ways in which Pulsar's runtime loses messages.
 *
 * <ul>
 *   <li>Pulsar gives the outputs of all messages of a batch the same sequence id, so all but one count as duplicates.
 *       Here the id includes the batch index. It has no room for the high bits of the ledger id, which go into the
 *       producer's name.
 *   <li>The broker drops a whole batch if its first message is a duplicate, so outputs are not batched.
 *   <li>An output that is stored after a refused one would make that a duplicate, so the broker is asked to refuse it too.
 *   <li>The client drops the oldest of eleven incomplete chunked inputs, whose late output would count as a duplicate.
 *   <li>Pulsar names a producer after its input alone, so two functions with the same input and output would share it.
 *   <li>A cumulative acknowledgement covers earlier inputs whose outputs are still on their way, so each input is
 *       acknowledged individually.
 * </ul>
 */
final class EffectivelyOnce extends PulsarClientImpl {
    /** An idle producer is closed, because its input may have moved to another instance that needs the name. */
    private static final long IDLE_NANOS = TimeUnit.SECONDS.toNanos(2);
    private static final ScheduledExecutorService TIMER = Executors.newSingleThreadScheduledExecutor();

    private final String function;

    EffectivelyOnce(ClientConfigurationData settings, FunctionDetails details) throws PulsarClientException {
        super(settings);
        function = details.getTenant() + "/" + details.getNamespace() + "/" + details.getName();
    }

    @Override
    public <T> ProducerBuilder<T> newProducer(Schema<T> schema) {
        return new ProducerBuilderImpl<T>(this, schema) {
            @Override
            @SuppressWarnings("unchecked")
            public CompletableFuture<Producer<T>> createAsync() {
                String input = getConf().getProducerName();
                // Only the producers of the output are named after a topic.
                if (input == null || !input.contains("persistent://")) {
                    return super.createAsync();
                }
                var output = new Output<T>(clone(), function + "-" + input);
                return CompletableFuture.completedFuture(proxy(Producer.class, output));
            }
        }.intercept(FunctionClient.MARKING);
    }

    @Override
    public <T> ConsumerBuilder<T> newConsumer(Schema<T> schema) {
        return new ConsumerBuilderImpl<T>(this, schema) {
            @Override
            public CompletableFuture<Consumer<T>> subscribeAsync() {
                return super.subscribeAsync().thenApply(EffectivelyOnce::acknowledgingIndividually);
            }

            @Override
            public ConsumerBuilder<T> messageListener(MessageListener<T> listener) {
                return super.messageListener((from, message) -> listener.received(acknowledgingIndividually(from), message));
            }
        }.maxPendingChunkedMessage(1024);
    }

    @SuppressWarnings("unchecked")
    private static <T> Consumer<T> acknowledgingIndividually(Consumer<T> consumer) {
        return proxy(Consumer.class, (self, method, arguments) -> {
            if (method.getName().startsWith("acknowledgeCumulative")) {
                method = Consumer.class.getMethod(method.getName().replace("Cumulative", ""), method.getParameterTypes());
            }
            return call(consumer, method, arguments);
        });
    }

    private static <T> T proxy(Class<T> type, InvocationHandler handler) {
        return type.cast(Proxy.newProxyInstance(type.getClassLoader(), new Class<?>[] {type}, handler));
    }

    private static Object call(Object target, Method method, Object[] arguments) throws Throwable {
        try {
            return method.invoke(target, arguments);
        } catch (InvocationTargetException e) {
            throw e.getCause();
        }
    }

    private record Call(Method method, Object[] arguments) {
    }

    /** Stands for the producer of one input partition. The real one is chosen when a message is sent. */
    private static final class Output<T> implements InvocationHandler {
        private final ProducerBuilder<T> builder;
        private final String topic;
        private final String name;
        private final ScheduledFuture<?> idleCheck;
        private Producer<T> producer;
        private long highBits;
        private long usedAt;

        Output(ProducerBuilder<T> builder, String name) {
            var settings = ((ProducerBuilderImpl<T>) builder).getConf();
            MessageRouter byKey = settings.getCustomMessageRouter();
            this.name = name;
            this.topic = settings.getTopicName();
            this.builder = builder.enableBatching(false).property("hulse.gapless", "true").messageRouter(new MessageRouter() {
                @Override
                public int choosePartition(Message<?> message, TopicMetadata metadata) {
                    if (message.hasKey()) {
                        return byKey.choosePartition(message, metadata);
                    }
                    var hash = new CRC32();
                    hash.update(ByteBuffer.allocate(Long.BYTES).putLong(message.getSequenceId()).array());
                    return (int) (hash.getValue() % metadata.numPartitions());
                }
            });
            idleCheck = TIMER.scheduleWithFixedDelay(
                    () -> Launcher.BACKGROUND.execute(this::releaseIfIdle), 1, 1, TimeUnit.SECONDS);
        }

        @Override
        public Object invoke(Object self, Method method, Object[] arguments) {
            switch (method.getName()) {
                case "newMessage":
                    return newMessage(new Call(method, arguments));
                case "close", "closeAsync":
                    idleCheck.cancel(false);
                    release();
                    return CompletableFuture.completedFuture(null);
                case "flush", "flushAsync":
                    release();
                    return CompletableFuture.completedFuture(null);
                case "getNumOfPartitions":
                    // Pulsar's cache of producers asks for it as a weight.
                    return 1;
                case "getTopic":
                    return topic;
                case "getProducerName", "toString":
                    return name;
                case "hashCode":
                    return hashCode();
                case "equals":
                    return self == arguments[0];
                default:
                    throw new UnsupportedOperationException(method.getName());
            }
        }

        private Object newMessage(Call creation) {
            List<Call> calls = new ArrayList<>();
            return proxy(TypedMessageBuilder.class, (self, method, arguments) -> {
                if (!method.getName().equals("sendAsync")) {
                    calls.add(new Call(method, arguments));
                    return self;
                }
                // After a failure, a later message would make the broker take this one for a duplicate.
                try {
                    return send(creation, calls).whenComplete((id, error) -> {
                        if (error != null) {
                            Control.fail(error);
                        }
                    });
                } catch (Throwable error) {
                    Control.fail(error);
                    throw error;
                }
            });
        }

        private synchronized CompletableFuture<MessageId> send(Call creation, List<Call> calls) throws Throwable {
            MessageIdAdv input = null;
            for (Call call : calls) {
                if (call.method.getName().equals("property") && call.arguments[0].equals("__pfn_input_msg_id__")) {
                    input = (MessageIdAdv) MessageId.fromByteArray(Base64.getDecoder().decode((String) call.arguments[1]));
                }
            }
            if (input == null) {
                throw new IllegalStateException("effectively once needs results that stem from an input message");
            }
            open(input.getLedgerId() >> 15);
            var message = (TypedMessageBuilder<?>) call(producer, creation.method, creation.arguments);
            for (Call call : calls) {
                call(message, call.method, call.arguments);
            }
            usedAt = System.nanoTime();
            long entry = (input.getLedgerId() & 0x7fff) << 28 | input.getEntryId();
            return message.sequenceId(entry << 20 | Math.max(0, input.getBatchIndex())).sendAsync();
        }

        private void open(long highBits) throws PulsarClientException, InterruptedException {
            if (highBits != this.highBits) {
                release();
                this.highBits = highBits;
            }
            while (producer == null) {
                try {
                    producer = builder.clone().producerName(name + "-" + highBits).create();
                } catch (PulsarClientException.ProducerBusyException e) {
                    Thread.sleep(200);
                }
            }
        }

        private synchronized void releaseIfIdle() {
            if (System.nanoTime() - usedAt > IDLE_NANOS) {
                release();
            }
        }

        private synchronized void release() {
            if (producer != null) {
                producer.flushAsync().join();
                producer.closeAsync().exceptionally(error -> null).join();
                producer = null;
            }
        }
    }
}
