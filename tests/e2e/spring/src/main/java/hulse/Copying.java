package hulse;

import org.apache.pulsar.client.admin.PulsarAdmin;
import org.apache.pulsar.client.api.SubscriptionType;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.pulsar.annotation.PulsarListener;
import org.springframework.pulsar.core.PulsarTemplate;
import org.springframework.pulsar.listener.AckMode;

/** Copies the topic {@code numbers} to {@code spring}. Its listener fails once, after it has sent. */
@SpringBootApplication
public class Copying {
    private static volatile boolean hasFailed;
    private final PulsarTemplate<String> template;

    Copying(PulsarTemplate<String> template) {
        this.template = template;
    }

    public static void main(String[] arguments) throws Exception {
        SpringApplication.run(Copying.class,
                "--spring.pulsar.client.service-url=" + arguments[0],
                "--spring.pulsar.admin.service-url=" + arguments[1],
                "--spring.pulsar.transaction.enabled=true",
                "--logging.level.root=warn");
        PulsarAdmin admin = PulsarAdmin.builder().serviceHttpUrl(arguments[1]).build();
        while (admin.topics().getStats("numbers").getSubscriptions().get("s").getMsgBacklog() > 0) {
            Thread.sleep(100);
        }
        System.exit(hasFailed ? 0 : 1);
    }

    @PulsarListener(topics = "numbers", subscriptionName = "s", subscriptionType = SubscriptionType.Shared, ackMode = AckMode.RECORD,
            properties = "negativeAckRedeliveryDelayMicros=200000")
    void copy(String number) {
        template.send("spring", number);
        if (number.equals("70") && !hasFailed) {
            hasFailed = true;
            throw new IllegalStateException("on purpose");
        }
    }
}
