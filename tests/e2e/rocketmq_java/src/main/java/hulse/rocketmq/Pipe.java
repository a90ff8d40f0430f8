package hulse.rocketmq;

import java.util.Scanner;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.producer.DefaultMQProducer;

/** Sends each line of its input to the first queue of a topic, and prints the outcome and what it consumes. */
public final class Pipe {
    /**
     * A client leaves a frozen name server only if their connection is closed when it polls. Its requests to the broker
     * at the same address reopen that connection almost at once, so it may need several polls.
     */
    private static final int POLL_MS = 200;

    public static void main(String[] arguments) throws Exception {
        // A token is only sent over TLS.
        var token = arguments.length > 2 ? arguments[2] : null;
        var clients = new Clients(arguments[0], token != null, token, "unused");
        var topic = arguments[1];
        var producer = clients.configured(new DefaultMQProducer("producers", clients.hook()));
        producer.setSendMsgTimeout(3000);
        producer.setMqClientApiTimeout(3000);
        producer.setPollNameServerInterval(POLL_MS);
        producer.start();
        var consumer = clients.consumer("pipe", topic, "*");
        consumer.setPollNameServerInterval(POLL_MS);
        consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
            messages.forEach(message -> System.out.println("received " + Clients.body(message)));
            return ConsumeOrderlyStatus.SUCCESS;
        });
        consumer.start();
        for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
            var message = Clients.message(topic, lines.nextLine());
            try {
                System.out.println("sent " + producer.send(message, (queues, m, a) -> queues.get(0), null).getSendStatus());
            } catch (Exception error) {
                System.out.println("sent " + error.toString().replace('\n', ' '));
            }
        }
        System.exit(0);
    }
}
