package hulse;

import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.pulsar.sink.PulsarSink;
import org.apache.flink.connector.pulsar.sink.PulsarSinkOptions;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/** Writes the numbers below 100 to the topic {@code flink}. The job fails once, and goes on from its last checkpoint. */
public final class Counting {
    private static volatile boolean hasFailed;

    public static void main(String[] arguments) throws Exception {
        Configuration local = new Configuration();
        local.setString("rest.bind-address", "127.0.0.1");
        local.setString("rest.bind-port", "0");
        var job = StreamExecutionEnvironment.createLocalEnvironment(1, local).enableCheckpointing(500);
        PulsarSink<String> sink = PulsarSink.builder()
                .setServiceUrl(arguments[0])
                .setTopics("flink")
                .setSerializationSchema(new SimpleStringSchema())
                .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
                .setConfig(PulsarSinkOptions.PULSAR_WRITE_TRANSACTION_TIMEOUT, 30_000L)
                .build();
        job.fromSequence(0, 99).map(Counting::slowly).returns(String.class).sinkTo(sink);
        job.execute();
        System.exit(hasFailed ? 0 : 1);
    }

    /** So that checkpoints fall between the numbers. */
    private static String slowly(long number) throws InterruptedException {
        Thread.sleep(40);
        if (number == 70 && !hasFailed) {
            hasFailed = true;
            throw new IllegalStateException("on purpose");
        }
        return Long.toString(number);
    }

    private Counting() {}
}
