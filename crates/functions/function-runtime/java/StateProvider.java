package hulse.function;

import java.nio.ByteBuffer;
import java.util.Base64;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import org.apache.pulsar.functions.api.StateStore;
import org.apache.pulsar.functions.api.StateStoreContext;
import org.apache.pulsar.functions.instance.state.DefaultStateStore;
import org.apache.pulsar.functions.instance.state.StateStoreProvider;

/** Keeps the function's state in the worker. Pulsar's runtime creates it by name. */
public final class StateProvider implements StateStoreProvider {
    private static final int MAX_KEY_CHARS = 1024;
    private static final int MAX_VALUE_BYTES = 512 << 10;

    @Override
    @SuppressWarnings("unchecked")
    public <T extends StateStore> T getStateStore(String tenant, String namespace, String name) {
        return (T) new Store(tenant, namespace, name);
    }

    @Override
    public void close() {
    }

    private record Store(String tenant, String namespace, String name) implements DefaultStateStore {
        @Override
        public String fqsn() {
            return tenant + "/" + namespace + "/" + name;
        }

        @Override
        public void init(StateStoreContext context) {
        }

        @Override
        public void close() {
        }

        @Override
        public CompletableFuture<Void> putAsync(String key, ByteBuffer value) {
            // Pulsar stores a buffer from its start, so functions need not flip one that they have just filled.
            byte[] bytes = new byte[value.limit()];
            value.get(0, bytes);
            return ask("put", key, bytes, 0).thenAccept(nothing -> { });
        }

        @Override
        public CompletableFuture<Void> deleteAsync(String key) {
            return ask("delete", key, new byte[0], 0).thenAccept(nothing -> { });
        }

        @Override
        public CompletableFuture<ByteBuffer> getAsync(String key) {
            return ask("get", key, new byte[0], 0);
        }

        @Override
        public CompletableFuture<Void> incrCounterAsync(String key, long amount) {
            return ask("increment", key, new byte[0], amount).thenAccept(sum -> { });
        }

        @Override
        public CompletableFuture<Long> getCounterAsync(String key) {
            return getAsync(key).thenApply(value -> {
                if (value != null && value.remaining() != Long.BYTES) {
                    throw new IllegalStateException("the state key holds a value that is not a counter");
                }
                return value == null ? 0L : value.getLong();
            });
        }

        @Override
        public void put(String key, ByteBuffer value) {
            putAsync(key, value).join();
        }

        @Override
        public void delete(String key) {
            deleteAsync(key).join();
        }

        @Override
        public ByteBuffer get(String key) {
            return getAsync(key).join();
        }

        @Override
        public void incrCounter(String key, long amount) {
            incrCounterAsync(key, amount).join();
        }

        @Override
        public long getCounter(String key) {
            return getCounterAsync(key).join();
        }

        /** The result completes on another thread than the socket's, so that a callback may wait for the next one. */
        private static CompletableFuture<ByteBuffer> ask(String op, String key, byte[] value, long amount) {
            if (key.length() > MAX_KEY_CHARS || value.length > MAX_VALUE_BYTES) {
                return CompletableFuture.failedFuture(new IllegalArgumentException(
                        "a state key may have " + MAX_KEY_CHARS + " bytes, and a value " + MAX_VALUE_BYTES));
            }
            String encoded = Base64.getEncoder().encodeToString(value);
            var request = Map.of("type", "state", "id", 0, "op", op, "key", key, "value", encoded, "amount", amount);
            return Control.ask(request).thenApplyAsync(answer -> {
                if (answer.has("error")) {
                    throw new IllegalStateException(answer.get("error").getAsString());
                }
                var found = answer.get("value");
                return found.isJsonNull() ? null : ByteBuffer.wrap(Base64.getDecoder().decode(found.getAsString()));
            }, Launcher.BACKGROUND);
        }
    }
}
