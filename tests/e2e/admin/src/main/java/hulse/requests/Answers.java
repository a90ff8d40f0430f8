package hulse.requests;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.TimeUnit;
import org.apache.pulsar.client.admin.PulsarAdmin;
import org.apache.pulsar.client.admin.PulsarAdminException;
import org.apache.pulsar.client.api.Message;
import org.apache.pulsar.client.api.MessageId;
import org.apache.pulsar.client.api.PulsarClient;
import org.apache.pulsar.common.util.ObjectMapperFactory;

/**
 * Tells what the original's admin client makes of a server's answers. A generated subclass has the calls. Each line
 * that is read names one of them and what stands for its {@code {names}}; the line that is printed has status and value.
 */
public abstract class Answers {
    private static final ObjectMapper JSON = ObjectMapperFactory.create();

    protected PulsarAdmin admin;
    private JsonNode names;

    protected interface Action {
        void run() throws Exception;
    }

    protected abstract Object call(int index) throws Exception;

    protected void serve() throws Exception {
        Map<String, PulsarAdmin> clients = new HashMap<>();
        BufferedReader in = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = in.readLine(); line != null; line = in.readLine()) {
            names = JSON.readTree(line);
            String web = text("{web}");
            if (!clients.containsKey(web)) {
                clients.put(web, PulsarAdmin.builder().serviceHttpUrl(web).requestTimeout(30, TimeUnit.SECONDS).build());
            }
            admin = clients.get(web);
            System.out.println(answer());
        }
        Runtime.getRuntime().halt(0);
    }

    private String answer() throws Exception {
        try {
            Object value = names.has("call") ? call(names.get("call").asInt()) : openTransaction();
            return JSON.writeValueAsString(Arrays.asList(0, plain(value)));
        } catch (Exception thrown) {
            Throwable error = thrown;
            while (!(error instanceof PulsarAdminException) && error.getCause() != null) {
                error = error.getCause();
            }
            int status = error instanceof PulsarAdminException refusal ? refusal.getStatusCode() : 1;
            return JSON.writeValueAsString(List.of(status, String.valueOf(error.getMessage())));
        }
    }

    /** One that has sent a message and acknowledged another. */
    private Object openTransaction() throws Exception {
        PulsarClient client = PulsarClient.builder().serviceUrl(text("{url}")).enableTransaction(true).build();
        var transaction = client.newTransaction().withTransactionTimeout(1, TimeUnit.HOURS).build().get();
        var consumer = client.newConsumer().topic(text("{topic}")).subscriptionName("s").subscribe();
        consumer.acknowledgeAsync(consumer.receive().getMessageId(), transaction).get();
        client.newProducer().topic(text("{topic}")).create().newMessage(transaction).value(new byte[1]).send();
        return Map.of("most", transaction.getTxnID().getMostSigBits(), "least", transaction.getTxnID().getLeastSigBits());
    }

    private static Object plain(Object value) {
        if (value instanceof List<?> list) {
            return list.stream().map(Answers::plain).toList();
        }
        if (value instanceof Message<?> message) {
            return Arrays.asList(plain(message.getMessageId()), message.getKey(), new String(message.getData()));
        }
        return value instanceof MessageId ? value.toString() : value;
    }

    protected String text(String text) {
        for (var name : names.properties()) {
            text = text.replace("{" + name.getKey() + "}", name.getValue().asText());
        }
        return text;
    }

    protected long number(String name) {
        return names.get(name).asLong();
    }

    protected Object value(Callable<?> call) throws Exception {
        return call.call();
    }

    protected Object value(Action call) throws Exception {
        call.run();
        return null;
    }
}
