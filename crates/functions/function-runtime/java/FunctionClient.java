package hulse.function;

import java.lang.invoke.MethodHandles;
import java.util.function.Supplier;
import org.apache.pulsar.client.api.Message;
import org.apache.pulsar.client.api.MessageId;
import org.apache.pulsar.client.api.Producer;
import org.apache.pulsar.client.api.ProducerBuilder;
import org.apache.pulsar.client.api.PulsarClientException;
import org.apache.pulsar.client.api.Schema;
import org.apache.pulsar.client.api.interceptor.ProducerInterceptor;
import org.apache.pulsar.client.impl.MessageImpl;
import org.apache.pulsar.client.impl.PulsarClientImpl;
import org.apache.pulsar.client.impl.conf.ClientConfigurationData;
import org.apache.pulsar.functions.api.Record;
import org.apache.pulsar.functions.instance.JavaInstanceRunnable;

/**
 * A client that gives each output the property {@code hulse.ambiguous} of the current input. Without it, a sink would
 * misread the values that a function has taken out of a change event.
 */
class FunctionClient extends PulsarClientImpl {
    private static final String AMBIGUOUS = "hulse.ambiguous";
    /** Only the function's own thread has a current input. */
    private static final ThreadLocal<Supplier<Record<?>>> INPUT = ThreadLocal.withInitial(() -> () -> null);

    @SuppressWarnings("rawtypes")
    static final ProducerInterceptor MARKING = new ProducerInterceptor() {
        @Override
        public Message beforeSend(Producer producer, Message message) {
            Record<?> input = INPUT.get().get();
            String marks = input == null || input.getProperties() == null ? null : input.getProperties().get(AMBIGUOUS);
            if (marks != null && !message.hasProperty(AMBIGUOUS)) {
                ((MessageImpl<?>) message).getMessageBuilder().addProperty().setKey(AMBIGUOUS).setValue(marks);
            }
            return message;
        }

        @Override
        public boolean eligible(Message message) {
            return true;
        }

        @Override
        public void onSendAcknowledgement(Producer producer, Message message, MessageId id, Throwable error) {
        }

        @Override
        public void close() {
        }
    };

    FunctionClient(ClientConfigurationData settings) throws PulsarClientException {
        super(settings);
    }

    /** Returns what the function's thread runs. */
    static Runnable following(JavaInstanceRunnable instance) throws ReflectiveOperationException {
        var current = MethodHandles.privateLookupIn(JavaInstanceRunnable.class, MethodHandles.lookup())
                .findVarHandle(JavaInstanceRunnable.class, "currentRecord", Record.class);
        return () -> {
            INPUT.set(() -> (Record<?>) current.get(instance));
            instance.run();
        };
    }

    @Override
    public <T> ProducerBuilder<T> newProducer(Schema<T> schema) {
        return super.newProducer(schema).intercept(MARKING);
    }
}
