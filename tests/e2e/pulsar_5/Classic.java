import static java.nio.charset.StandardCharsets.UTF_8;

import java.nio.ByteBuffer;
import java.util.*;
import java.util.concurrent.TimeUnit;
import org.apache.pulsar.client.api.*;
import org.apache.pulsar.common.schema.*;

/** Checks a server with the classic client of Pulsar 5. The arguments are a service URL and topics. */
public class Classic {
    /** A schema of an outside registry. It decodes a message as its schema id and its text. */
    static class External implements Schema<String> {
        public byte[] encode(String text) { return text.getBytes(); }
        public EncodeData encode(String topic, String text) { return new EncodeData(encode(text), "id:".getBytes()); }
        public String decode(String topic, ByteBuffer data, byte[] id) { return new String(id) + UTF_8.decode(data); }
        public External clone() { return this; }

        public SchemaInfo getSchemaInfo() {
            return SchemaInfo.builder().name("").type(SchemaType.EXTERNAL).schema(new byte[0]).properties(Map.of()).build();
        }
    }

    public static void main(String[] arguments) throws Exception {
        try (var client = PulsarClient.builder().serviceUrl(arguments[0]).build()) {
            for (var topic : List.of(arguments).subList(1, arguments.length)) {
                var producer = client.newProducer(new External()).topic(topic).create();
                var consumer = client.newConsumer(new External()).topicsPattern("persistent://public/default/" + topic)
                        .subscriptionName("s").subscriptionType(SubscriptionType.Key_Shared).subscribe();
                producer.newMessage().key("k").value(topic).send();
                var got = consumer.receive(90, TimeUnit.SECONDS).getValue();
                if (!got.equals("id:" + topic)) {
                    throw new AssertionError(got);
                }
            }
        }
    }
}
