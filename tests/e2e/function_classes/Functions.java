import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.util.Collection;
import org.apache.pulsar.functions.api.Context;
import org.apache.pulsar.functions.api.Function;
import org.apache.pulsar.functions.api.Record;
import org.apache.pulsar.functions.api.WindowContext;
import org.apache.pulsar.functions.api.WindowFunction;

/** The Java functions of the tests. */
public class Functions {
    public static class Copy implements java.util.function.Function<byte[], byte[]> {
        @Override
        public byte[] apply(byte[] input) {
            return input;
        }
    }

    public static class UsesContext implements Function<String, String> {
        @Override
        public String process(String input, Context context) {
            if (input.equals("fail")) {
                throw new IllegalArgumentException("asked to fail");
            }
            context.incrCounter("count", 2);
            context.putState("last", ByteBuffer.wrap(input.getBytes(StandardCharsets.UTF_8)));
            context.recordMetric("length", input.length());
            context.getLogger().info("saw {}", input);
            String last = StandardCharsets.UTF_8.decode(context.getState("last")).toString();
            return last + " " + context.getCounter("count") + " " + context.getSecret("password").length();
        }
    }

    public static class Window implements WindowFunction<String, String> {
        @Override
        public String process(Collection<Record<String>> inputs, WindowContext context) {
            return String.valueOf(inputs.stream().mapToInt(input -> Integer.parseInt(input.getValue())).sum());
        }
    }
}
