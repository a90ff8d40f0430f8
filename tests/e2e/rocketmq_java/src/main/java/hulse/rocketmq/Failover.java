package hulse.rocketmq;

import java.util.Scanner;
import org.apache.rocketmq.client.producer.DefaultMQProducer;

/** For each line of its input, sends until 20 messages in a row are stored, and prints the milliseconds that it took. */
public final class Failover {
    public static void main(String[] arguments) throws Exception {
        var producer = new DefaultMQProducer("producers");
        // No new route comes to its aid.
        producer.setPollNameServerInterval(3_600_000);
        producer.setMqClientApiTimeout(Clients.PATIENCE_MS);
        producer.start();
        for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
            var body = lines.nextLine();
            long began = System.currentTimeMillis();
            for (int stored = 0; stored < 20; stored++) {
                try {
                    producer.send(Clients.message("T", body));
                } catch (Exception error) {
                    if (System.currentTimeMillis() - began > Clients.PATIENCE_MS) {
                        System.out.println(error);
                        System.exit(1);
                    }
                    stored = -1;
                    Thread.sleep(20);
                }
            }
            System.out.println(System.currentTimeMillis() - began);
        }
        System.exit(0);
    }
}
